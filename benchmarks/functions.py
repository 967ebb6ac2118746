"""Compares durable functions with other systems: `python -m benchmarks.functions`.

A program (the *starter*) starts functions, and workers run them. A function is empty, or has three
steps that do nothing. Each system is configured as its documentation recommends for work that must
not be lost. All have the same number of worker processes, of concurrent functions in each, and of
concurrent starts. The systems run in turns, each time with new servers and workers.

The table has the functions per second if one core did all the work of the workers, the servers and
the starter, and the time from a start until an idle worker runs the function. Both are medians of
all rounds. Each round is also printed, to standard error, with the CPU seconds for 1,000 functions.

The servers run on this machine, with their data in a temporary directory, which should be on a real
disk. Redis and PostgreSQL must be on PATH. If other programs use the machine, only the ratios are
meaningful.
"""

import argparse
import asyncio
import json
import shutil
import signal
import sys
import tempfile
from asyncio.subprocess import PIPE, Process
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.function_peers.systems import SYSTEMS, Server, System
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.programs import SystemFailed, cpu_s, last_words, running

KINDS = {"plain": False, "3 steps": True}
WARM_UP_S = 1.0
ANSWER_TIMEOUT_S = 600.0

_SETTLE_S = 0.2  # time for the last functions to be acknowledged


class Figures(NamedTuple):
    """The result of a system with one kind of function."""

    rate: float  # functions per second
    workers_s: float  # CPU time per 1,000 functions
    servers_s: float
    starter_s: float
    repeated: float  # functions that ran more than once

    @property
    def per_core(self) -> float:
        return 1000 / (self.workers_s + self.servers_s + self.starter_s)

    def __str__(self) -> str:
        said = (
            f"{self.rate:>8,.0f} {self.per_core:>8,.0f} {self.workers_s:>8.2f} "
            f"{self.servers_s:>8.2f} {self.starter_s:>8.2f}"
        )
        return f"{said}  repeated: {self.repeated:.0f}" if self.repeated else said


class Found(NamedTuple):
    """The results of a system in one round."""

    figures: dict[str, Figures]
    latencies_s: list[float]


HEADS = f"{'':<44}{'/s':>8} {'per core':>8} {'workers':>8} {'servers':>8} {'starter':>8}"


async def ask(starter: Process, do: str, **plan: Any) -> Any:  # noqa: ANN401 - JSON
    """Send a command to the starter, and return its answer."""
    assert starter.stdin is not None and starter.stdout is not None  # noqa: S101, PT018 - for mypy
    starter.stdin.write(json.dumps({"do": do, **plan}).encode() + b"\n")
    line = await asyncio.wait_for(starter.stdout.readline(), ANSWER_TIMEOUT_S)
    if not line:
        raise SystemFailed("the starter exited unexpectedly")
    return json.loads(line)


async def measure(system: System, directory: Path, arguments: argparse.Namespace) -> Found:
    """Start a system and measure it."""
    log = directory / "programs.log"
    async with AsyncExitStack() as stack:
        server: Server = await stack.enter_async_context(system.server(directory))
        environment = {**server.environment, "FUNCTION_MARKS": str(directory / "marks")}
        workers = [
            (await stack.enter_async_context(running(command, log, environment))).pid
            for command in system.workers(arguments.processes, arguments.concurrency)
        ]
        command = [sys.executable, "-m", "benchmarks.function_peers.starter", system.module]
        starter = await stack.enter_async_context(
            running(command, log, environment, stdin=PIPE, stdout=PIPE)
        )
        figures = {}
        try:
            for kind, steps in KINDS.items():
                load = {"steps": steps, "at_a_time": arguments.concurrency}
                await ask(starter, "load", seconds=WARM_UP_S, **load)
                before = cpu_s(workers), cpu_s(server.processes)
                answer = await ask(starter, "load", seconds=arguments.seconds, **load)
                await asyncio.sleep(_SETTLE_S)
                thousands = answer["done"] / 1000
                figures[kind] = Figures(
                    answer["done"] / answer["took_s"],
                    (cpu_s(workers) - before[0]) / thousands,
                    (cpu_s(server.processes) - before[1]) / thousands,
                    answer["cpu_s"] / thousands,
                    answer["repeated"],
                )
            return Found(figures, await ask(starter, "latencies", count=arguments.latencies))
        except SystemFailed as error:
            raise SystemFailed(f"{error}:\n{last_words(log)}") from error


def summary(rounds: list[Found]) -> tuple[dict[str, Figures], float]:
    """The medians of the figures by kind, and of the latency in ms."""
    figures = {
        kind: Figures(*map(median, zip(*(one.figures[kind] for one in rounds), strict=True)))
        for kind in KINDS
    }
    return figures, median(one for found in rounds for one in found.latencies_s) * 1000


def show(name: str, found: Found) -> None:
    for kind, one in found.figures.items():
        print(f"{name + ', ' + kind:<44}{one}", file=sys.stderr)
    print(f"{'':<44}latency {median(found.latencies_s) * 1000:.1f} ms", file=sys.stderr)


async def run(arguments: argparse.Namespace, directory: Path) -> None:
    """Measure all systems in turns, and print a table."""
    systems = [one for one in SYSTEMS if arguments.only.lower() in one.name.lower()]
    for one in systems:
        if one.missing:
            print(f"Skipping {one.name}: {one.missing}", file=sys.stderr)
    systems = [one for one in systems if not one.missing]
    if not systems:
        return
    found: dict[str, list[Found]] = {one.name: [] for one in systems}
    for number in range(arguments.rounds):
        print(f"\nround {number + 1}\n{HEADS}", file=sys.stderr)
        for one in systems:
            place = directory / f"{number}-{systems.index(one)}"
            place.mkdir()
            found[one.name].append(await measure(one, place, arguments))
            show(one.name, found[one.name][-1])
            shutil.rmtree(place, ignore_errors=True)
    print(head("System", "Plain", "Three steps", "Start to begin, idle worker"))
    for name, rounds in found.items():
        figures, latency_ms = summary(rounds)
        print(
            row(name, *(f"{one.per_core:,.0f}" for one in figures.values()), f"{latency_ms:.0f} ms")
        )


def main() -> int:
    about = "Compare durable functions with other systems."
    parser = argparse.ArgumentParser(description=about)
    parser.add_argument("--rounds", type=int, default=3, help="(default: 3)")
    parser.add_argument(
        "--seconds", type=float, default=5.0, help="duration of each load (default: 5)"
    )
    parser.add_argument("--processes", type=int, default=1, help="worker processes (default: 1)")
    parser.add_argument(
        "--concurrency", type=int, default=10, help="functions at a time per worker (default: 10)"
    )
    parser.add_argument(
        "--latencies", type=int, default=10, help="number of latency samples (default: 10)"
    )
    parser.add_argument("--only", default="", help="only systems with this text in their name")
    parser.add_argument("--directory", type=Path, help="directory for all data, on a real disk")
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="ritornello-bench-", dir=arguments.directory))
    directory.chmod(0o711)  # PostgreSQL may run as another user
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop all programs, as with Ctrl-C
    print(describe(directory))
    try:
        asyncio.run(run(arguments, directory))
    except KeyboardInterrupt:
        return 130
    except SystemFailed as error:
        print(error, file=sys.stderr)
        return 1
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
