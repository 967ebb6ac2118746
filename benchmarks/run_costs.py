"""Counts what one run costs each node: `python -m benchmarks.run_costs`.

Profiles of Python do not show these costs. The loads are those of `benchmarks.functions` with 10 at
a time, and the figures are means of its three placements. System calls are counted only if `perf`
may read the kernel's tracepoints. Counting needs CPU time, so compare speed with `functions`.
"""

import argparse
import asyncio
import shutil
import signal
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from urllib.request import urlopen

from prometheus_client.parser import text_string_to_metric_families

from benchmarks.function_peers.measuring import WARM_UP_S, Bench, Plan, started
from benchmarks.function_peers.serve_ritornello import ANYWHERE, ritornello
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from ritornello_api.dev import HOST

AT_A_TIME = 10
LOADS = {"plain": "No steps", "stepped": "Three steps"}
NODES = ("leader", "follower with clients", "other follower")
METRICS = {
    "ritornello_apply_seconds_count": "Commits",
    "ritornello_journal_frames_total": "Fsyncs",
    "ritornello_transport_frames_total": "Messages of nodes",
    "ritornello_websocket_frames_total": "Frames of clients",
}
COLUMNS = (*METRICS.values(), "System calls", "Wake-ups", "Context switches", "CPU, µs")

Counts = dict[str, float]


def totals(process: int, port: int) -> Counts:
    """The counts of a node since its start."""
    found: Counts = defaultdict(float)
    with urlopen(f"http://{HOST}:{port}/metrics") as answer:
        for family in text_string_to_metric_families(answer.read().decode()):
            for sample in family.samples:
                if sample.name in METRICS:
                    found[METRICS[sample.name]] += sample.value
    for thread in Path(f"/proc/{process}/task").iterdir():
        try:
            lines, times = (thread / "status").read_text(), (thread / "schedstat").read_text()
        except OSError:
            continue  # the thread has just ended
        status = dict(one.split(":", 1) for one in lines.splitlines())
        sleeps = int(status["voluntary_ctxt_switches"])
        found["Wake-ups"] += sleeps
        found["Context switches"] += sleeps + int(status["nonvoluntary_ctxt_switches"])
        found["CPU, µs"] += int(times.split()[0]) / 1000
    return found


@contextmanager
def counting(process: int, port: int) -> Iterator[Counts]:
    """The result is filled when the block ends."""
    counts: Counts = {}
    before, perf = totals(process, port), None
    if program := shutil.which("perf"):
        command = [program, "stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", str(process)]
        perf = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)  # noqa: S603
    try:
        yield counts
    finally:
        if perf is not None:
            perf.send_signal(signal.SIGINT)
            if (calls := perf.communicate()[1].strip().partition(",")[0]).isdigit():
                counts["System calls"] = int(calls)
    counts |= {name: value - before[name] for name, value in totals(process, port).items()}


async def measure(bench: Bench, load: str) -> list[Counts]:
    """The counts of each node for one run."""
    await bench.ask(load, seconds=WARM_UP_S, at_a_time=AT_A_TIME)
    with ExitStack() as stack:
        nodes = zip(bench.server.processes, bench.server.ports, strict=True)
        found = [stack.enter_context(counting(*one)) for one in nodes]
        await asyncio.sleep(0.1)  # until `perf` counts
        answer = await bench.ask(load, seconds=bench.plan.seconds, at_a_time=AT_A_TIME)
    return [{name: value / answer["done"] for name, value in one.items()} for one in found]


def cell(rounds: list[Counts], name: str) -> str:
    if not all(name in one for one in rounds):
        return "-"
    value = mean(one[name] for one in rounds)
    return f"{value:.0f}" if name.startswith("CPU") else f"{value:.2f}"


async def run(plan: Plan) -> None:
    results: dict[str, list[Counts]] = defaultdict(list)
    system = ritornello("3 nodes", len(NODES), ANYWHERE)
    for number in range(len(ANYWHERE)):
        async with started(system, plan, number, AT_A_TIME) as bench:
            for load, title in LOADS.items():
                for node, counts in zip(NODES, await measure(bench, load), strict=True):
                    results[f"{title}, {node}"].append(counts)
    print(head("For one run", *COLUMNS))
    for title, rounds in results.items():
        print(row(title, *(cell(rounds, name) for name in COLUMNS)))


def main() -> None:
    parser = argparse.ArgumentParser(description="Count what one run costs each node.")
    parser.add_argument("--seconds", type=float, default=3.0, help="of each load (default: 3)")
    seconds = parser.parse_args().seconds
    with TemporaryDirectory(prefix="ritornello-bench-") as directory:
        print(describe(Path(directory)))
        asyncio.run(run(Plan(Path(directory), 1, seconds, limit_s=0)))


if __name__ == "__main__":
    main()
