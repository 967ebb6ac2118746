"""Compares durable functions with other systems: `python -m benchmarks.functions`.

A program (the *starter*) starts functions, and workers run them. Functions and steps do nothing.
Each system is configured for speed, but so that it loses no work. All have the same number of
worker processes and of concurrent starts, and may have that many runs open in each worker. Restate
is also measured without that limit. The systems run in turns, each time with new servers and
workers.

The first table has the functions per second if one core did all the work of the workers, the
servers and the starter. The second has those of the whole machine, and the third the times of
single runs in an idle system. They have medians of all rounds, and a dash if a system is not
measured with a load. The fourth shows how many functions were between their first and last line, on
average. The last table has the goals.

Each round is also printed, to standard error, with its CPU times. Temporal has only one round.

The servers run on this machine, with their data in a temporary directory, which should be on a real
disk. A system whose programs are not on PATH is skipped. If other programs use the machine, only
the ratios are meaningful.

Exit status: 3 if a measured goal was missed, 1 if the run failed, and otherwise 0.
"""

import argparse
import asyncio
import shutil
import signal
import sys
import tempfile
from math import ceil
from pathlib import Path

from benchmarks.function_peers.loads import LOADS, Load, Unfinished
from benchmarks.function_peers.measuring import Plan, measure
from benchmarks.function_peers.report import Results, print_goals, print_tables
from benchmarks.function_peers.system import System
from benchmarks.function_peers.systems import SYSTEMS
from benchmarks.machine import describe
from benchmarks.programs import SystemFailed
from benchmarks.status import FAILED_STATUS, MISSED_STATUS


async def run(systems: list[System], loads: list[Load], plan: Plan, rounds: int) -> int:
    """Measure all systems in turns, and print the tables. Returns the exit status."""
    results: Results = {one.name: {} for one in systems}
    has_failed = False
    for number in range(rounds):
        print(f"\nround {number + 1}", file=sys.stderr)
        for system in systems:
            if system.is_slow and number > 0:
                continue
            found = results[system.name]
            # To wait for the time limit again would take long, and show nothing new.
            too_slow = [one for one in found if isinstance(found[one][0], Unfinished)]
            due = [one for one in loads if one.name in system.loads and one not in too_slow]
            try:
                for load, result in (await measure(system, due, plan, number)).items():
                    found.setdefault(load, []).append(result)
            except SystemFailed as error:
                print(error, file=sys.stderr)
                has_failed = True
    print_tables(results, loads)
    is_met = print_goals(results)
    if has_failed:
        print("\nA system failed, so the tables lack some rounds.", file=sys.stderr)
        return FAILED_STATUS
    return 0 if is_met else MISSED_STATUS


def named(text: str) -> list[System]:
    """The system with exactly this name, or else all that have the text in their name."""
    found = [one for one in SYSTEMS if text.lower() in one.name.lower()]
    if not found:
        names = "; ".join(one.name for one in SYSTEMS)
        raise argparse.ArgumentTypeError(f"{text!r} matches none of: {names}")
    return [one for one in found if one.name.lower() == text.lower()] or found


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compare durable functions with other systems.")
    add, names = parser.add_argument, [one.name for one in LOADS]
    add("--only", nargs="+", type=named, default=[SYSTEMS], help="systems, or parts of their names")
    add("--loads", nargs="+", choices=names, default=names, help="(default: all)")
    add("--rounds", type=int, default=3, help="best a multiple of 3 (default: 3)")
    add("--seconds", type=float, default=3.0, help="duration of loads with many runs (default: 3)")
    add("--scale", type=float, default=1.0, help="factor for steps, children and samples")
    add("--limit", type=float, default=60.0, help="seconds for another system's run (default: 60)")
    add("--processes", type=int, default=1, help="worker processes (default: 1)")
    add("--directory", type=Path, help="directory for all data, on a real disk")
    arguments = parser.parse_args()
    for name in ("rounds", "seconds", "scale", "limit", "processes"):
        if getattr(arguments, name) <= 0:
            parser.error(f"--{name} must be above 0")
    return arguments


def main() -> int:
    arguments = parse()
    systems = [one for one in SYSTEMS if any(one in chosen for chosen in arguments.only)]
    for one in systems:
        if one.missing:
            print(f"Skipping {one.name}: {one.missing}", file=sys.stderr)
    systems = [one for one in systems if not one.missing]
    if not systems:
        return FAILED_STATUS
    loads = [
        one._replace(size=ceil(one.size * arguments.scale))
        for one in LOADS
        if one.name in arguments.loads
    ]
    directory = Path(tempfile.mkdtemp(prefix="ritornello-bench-", dir=arguments.directory))
    directory.chmod(0o711)  # PostgreSQL may run as another user
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop all programs, as with Ctrl-C
    print(describe(directory))
    plan = Plan(directory, arguments.processes, arguments.seconds, arguments.limit)
    try:
        return asyncio.run(run(systems, loads, plan, arguments.rounds))
    except KeyboardInterrupt:
        return 130
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
