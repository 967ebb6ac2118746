"""Measures the longest pause that each input causes: `python -m benchmarks.pauses [NAME ...]`.

An input for the state machine is applied to an embedded one, followed by Ticks for as long as work
is due. Its pause is the CPU time of the longest entry.

Exit status: 0 if no pause exceeds 100 ms, 3 if one does, 1 if an input failed.
"""

import argparse
import sys

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.pauses_state import ENTRIES, Log
from benchmarks.status import MISSED_STATUS
from ritornello_cluster.gc_tuning import GcTuner

GOAL_S = 0.1


def main() -> int:
    inputs = {function.__name__: function for function in ENTRIES}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", choices=list(inputs), help="default: all inputs")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes")
    arguments = parser.parse_args()

    GcTuner()
    print(describe())
    print(head("Name", "Input", "Longest pause", "Entries"))
    longest_s = 0.0
    for name in arguments.names or inputs:
        log = Log(arguments.scale)
        inputs[name](log)
        print(row(name, inputs[name].__doc__, f"{log.longest_s * 1000:,.0f} ms", log.entry_count))
        longest_s = max(longest_s, log.longest_s)

    is_met = longest_s <= GOAL_S
    print(f"\nGoal: no pause above {GOAL_S * 1000:.0f} ms: {'met' if is_met else 'NOT MET'}")
    return 0 if is_met else MISSED_STATUS


if __name__ == "__main__":
    sys.exit(main())
