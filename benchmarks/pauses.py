"""Measures the longest pause that each input causes: `python -m benchmarks.pauses [NAME ...]`.

An input for the state machine is applied to an embedded one, followed by Ticks for as long as work
is due. Its pause is the CPU time of the longest entry. A flood goes to new nodes on loopback. Its
pause is the CPU time of the longest turn of a node's event loop.

Exit status: 0 if no pause exceeds 100 ms, 3 if one does, 1 if an input failed.
"""

import argparse
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import uvloop

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.pauses_floods import FLOODS, Flood
from benchmarks.pauses_state import ENTRIES, Log
from benchmarks.status import MISSED_STATUS
from ritornello_api.process import descriptors
from ritornello_cluster.gc_tuning import GcTuner

GOAL_S = 0.1


def measure_entries(apply: Callable[[Log], None], scale: float) -> tuple[float, str]:
    """The longest pause, and what happened."""
    log = Log(scale)
    apply(log)
    return log.longest_s, f"entries: {log.entry_count:,}"


async def measure_flood(
    send: Callable[[Flood], Awaitable[None]], scale: float
) -> tuple[float, str]:
    """The longest pause, and the outcomes of the requests."""
    with TemporaryDirectory(prefix="ritornello-bench-") as directory:
        flood = Flood(Path(directory), scale, FLOODS[send])
        async with flood.running():
            flood.begin()
            await send(flood)
            outcomes = [f"{code}: {count:,}" for code, count in flood.outcomes.most_common()]
            return flood.longest_s, ", ".join(outcomes)


def main() -> int:
    inputs: dict[str, Any] = {function.__name__: function for function in (*ENTRIES, *FLOODS)}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", choices=list(inputs), help="default: all inputs")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes")
    arguments = parser.parse_args()

    GcTuner()
    descriptors.raise_limit()
    print(describe())
    print(head("Name", "Input", "Longest pause", "Outcome"))
    longest_s = 0.0
    for name in arguments.names or inputs:
        function = inputs[name]
        if function in FLOODS:
            pause_s, outcome = uvloop.run(measure_flood(function, arguments.scale))
        else:
            pause_s, outcome = measure_entries(function, arguments.scale)
        print(row(name, function.__doc__, f"{pause_s * 1000:,.0f} ms", outcome), flush=True)
        longest_s = max(longest_s, pause_s)

    is_met = longest_s <= GOAL_S
    print(f"\nGoal: no pause above {GOAL_S * 1000:.0f} ms: {'met' if is_met else 'NOT MET'}")
    return 0 if is_met else MISSED_STATUS


if __name__ == "__main__":
    sys.exit(main())
