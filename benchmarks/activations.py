"""Measures the CPU time of a worker for functions: `python -m benchmarks.activations`.

It shows whether replays and fan-outs take linear time. Each figure comes from a new process, which
talks to the same server in memory. The sizes take turns, and the table shows medians.
"""

import argparse
import statistics
import subprocess
import sys
from pathlib import Path

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from ritornello.testing import LocalServer

LOADS = {
    "after_steps": ("A replay of steps that take a `uuid4()`", 1_000, 9_000),
    "after_messages": ("A replay of messages", 1_000, 9_000),
    "conversation": ("A conversation in which each message wakes the run", 100, 1_000),
    "gather": ("A `gather` of steps", 1_000, 9_000),
    "gather_children": ("A `gather` of children's results, with the children", 500, 4_500),
    "results": ("`start_many` and `app.results`, with the children", 2_000, 20_000),
}


def measure(url: str, load: str, count: int) -> float:
    """Return the CPU time for each of `count` things, in µs."""
    command = [sys.executable, str(Path(__file__).with_name("activations_worker.py"))]
    done = subprocess.run(  # noqa: S603 - our own program
        [*command, url, load, str(count)],
        stdout=subprocess.PIPE,
        check=True,
    )
    return float(done.stdout) * 1e6 / count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="(default 5)")
    parser.add_argument("--only", nargs="+", choices=LOADS, default=LOADS, help="only these loads")
    arguments = parser.parse_args()
    print(describe())

    print(head("CPU time per record or child, µs", "Few", "Many", "Ratio"))
    with LocalServer() as server:
        for load in arguments.only:
            name, *counts = LOADS[load]
            pairs = [
                [measure(server.url, load, count) for count in counts]
                for _ in range(arguments.rounds)
            ]
            few, many = map(statistics.median, zip(*pairs, strict=True))
            sizes = " and ".join(f"{count:,}" for count in counts)
            cells = f"{few:,.0f}", f"{many:,.0f}", f"{many / few:.2f}"
            print(row(f"{name}: {sizes}", *cells), flush=True)


if __name__ == "__main__":
    main()
