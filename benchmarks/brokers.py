"""Compares brokers under the same worker of Celery: `python -m benchmarks.brokers`.

A producer sends empty tasks from 10 threads, and a worker runs them in 10 child processes. The
brokers take turns, each time with a new server and worker. The tables have the medians of the
rounds. Each round is also printed, to standard error.

At the end, one of two workers is killed while it runs a task with `acks_late`. Each broker has
one such kill, with its default timeouts. A broker whose program is not on PATH is skipped.

Exit status: 3 if a measured goal was missed, 1 if the run failed, and otherwise 0.
"""

import argparse
import asyncio
import signal
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.function_peers.loads import FEW, Load, Rate
from benchmarks.function_peers.measuring import Plan, started
from benchmarks.function_peers.serve_brokers import BROKERS, OURS, REDIS
from benchmarks.function_peers.system import System
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.programs import SystemFailed
from benchmarks.status import FAILED_STATUS, MISSED_STATUS

RATE_GOAL = 0.75  # of Redis's rate
RETURN_GOAL_S = 40.0

_KINDS = {"Without `acks_late`": "start", "With `acks_late`": "start_late"}
_TASKS = Load("plain", "Empty tasks", "plain", FEW)


class Round(NamedTuple):
    rate: Rate
    begin_s: float


Rounds = dict[str, dict[str, list[Round]]]  # by kind of task, and by broker
Returns = dict[str, float | None]  # seconds, by broker; None if the task has not returned in time


async def measure_rounds(brokers: list[System], plan: Plan, count: int) -> Rounds:
    rounds: Rounds = {kind: {one.name: [] for one in brokers} for kind in _KINDS}
    for number in range(count):
        print(f"\nround {number + 1}", file=sys.stderr)
        first = number % len(brokers)
        for broker in brokers[first:] + brokers[:first]:
            async with started(broker, plan, number, FEW) as bench:
                for kind, start in _KINDS.items():
                    await bench.ask("choose", start=start)
                    rate = await bench.rate(_TASKS)
                    begin_s = median(await bench.ask("starts", count=15, pause_s=0.1))
                    rounds[kind][broker.name].append(Round(rate, begin_s))
                    said = f"{rate}; start latency: {begin_s * 1000:.1f} ms"
                    print(f"{broker.name:<12}{kind:<21}{said}", file=sys.stderr)
    return rounds


async def measure_returns(brokers: list[System], plan: Plan) -> Returns:
    returns: Returns = {}
    for broker in brokers:
        async with started(broker, plan._replace(processes=2), 0, at_a_time=1) as bench:
            returns[broker.name] = await bench.ask("kill", limit_s=plan.limit_s)
    return returns


def _per_second(rounds: list[Round]) -> float:
    return median(one.rate.per_second for one in rounds)


def _return_cell(took_s: float | None, limit_s: float) -> str:
    return f"not within {limit_s:g} s" if took_s is None else f"{took_s:.2f} s"


def print_rounds(rounds: Rounds) -> None:
    for kind, brokers in rounds.items():
        cpu = (f"{one} CPU time, µs" for one in ("Producer", "Worker", "Broker"))
        print(head(kind, "Throughput, tasks/s", *cpu, "Start latency"))
        for name, found in brokers.items():
            worker, broker, producer = map(
                median, zip(*(one.rate.cpu for one in found), strict=True)
            )
            times = (f"{one * 1000:,.0f}" for one in (producer, worker, broker))
            begin_ms = median(one.begin_s for one in found) * 1000
            print(row(name, f"{_per_second(found):,.0f}", *times, f"{begin_ms:.1f} ms"))


def print_goals(rounds: Rounds, returns: Returns, limit_s: float) -> bool:
    """Print the goals that were measured. Returns False if one was missed."""
    rows = []
    for kind, found in rounds.items():
        if {OURS.name, REDIS.name} <= found.keys():
            ratio = _per_second(found[OURS.name]) / _per_second(found[REDIS.name])
            verdict = "met" if ratio >= RATE_GOAL else "missed"
            rows.append((f"{kind}, speedup over Redis", f"{ratio:.2f}", f"{RATE_GOAL}", verdict))
    if OURS.name in returns:
        took_s = returns[OURS.name]
        if took_s is None:
            verdict = "missed" if limit_s >= RETURN_GOAL_S else "unknown"
        else:
            verdict = "met" if took_s <= RETURN_GOAL_S else "missed"
        said = _return_cell(took_s, limit_s)
        rows.append(("Redelivery after a kill", said, f"{RETURN_GOAL_S:g} s", verdict))
    if rows:
        print(head(OURS.name, "Measured", "Goal", "Result"), *(row(*one) for one in rows), sep="\n")
    return all(verdict != "missed" for *_, verdict in rows)


async def run(brokers: list[System], plan: Plan, count: int) -> int:
    """Measure, and print the tables. Returns the exit status."""
    rounds = await measure_rounds(brokers, plan, count)
    print_rounds(rounds)
    returns = await measure_returns(brokers, plan)
    print(head("Broker", "Redelivery of a killed worker's task"))
    for name, took_s in returns.items():
        print(row(name, _return_cell(took_s, plan.limit_s)))
    return 0 if print_goals(rounds, returns, plan.limit_s) else MISSED_STATUS


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compare brokers for Celery.")
    add, names = parser.add_argument, [one.name.lower() for one in BROKERS]
    add("--only", nargs="+", type=str.lower, choices=names, default=names, help="(default: all)")
    add("--rounds", type=int, default=3, help="best a multiple of 3 (default: 3)")
    add("--seconds", type=float, default=2.0, help="for how long tasks are sent (default: 2)")
    add("--limit", type=float, default=45.0, help="seconds to wait after a kill (default: 45)")
    add("--directory", type=Path, help="directory for all data, on a real disk")
    arguments = parser.parse_args()
    for name in ("rounds", "seconds", "limit"):
        if getattr(arguments, name) <= 0:
            parser.error(f"--{name} must be above 0")
    return arguments


def main() -> int:
    arguments = parse()
    brokers = [one for one in BROKERS if one.name.lower() in arguments.only]
    for one in brokers:
        if one.missing:
            print(f"Skipping {one.name}: {one.missing}", file=sys.stderr)
    brokers = [one for one in brokers if not one.missing]
    if not brokers:
        return FAILED_STATUS
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop all programs, as with Ctrl-C
    with TemporaryDirectory(prefix="ritornello-bench-", dir=arguments.directory) as directory:
        plan = Plan(Path(directory).resolve(), 1, arguments.seconds, arguments.limit)
        print(describe(plan.directory))
        try:
            return asyncio.run(run(brokers, plan, arguments.rounds))
        except SystemFailed as error:
            print(error, file=sys.stderr)
            return FAILED_STATUS
        except KeyboardInterrupt:
            return 130


if __name__ == "__main__":
    sys.exit(main())
