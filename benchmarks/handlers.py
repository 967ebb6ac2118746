"""Compares a handler in an app with a bare `Worker`: `python -m benchmarks.handlers`.

A new worker process drains a backlog at one node, with a handler that only returns `Remove()`. The
app runs under `ritornello run`. The first tenth of the backlog is a warm-up. The two workers are
measured in pairs, in alternating order. The table shows medians, and the range of the pairs.
"""

import argparse
import asyncio
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.programs import SystemFailed, last_words, running
from benchmarks.status import MISSED_STATUS
from ritornello import Client
from ritornello_api.dev import LocalCluster

GOAL = 0.95  # the app's throughput, as a share of the bare worker's

_WORKER = "benchmarks.handlers_worker"
_THEME = "backlog"
_DATA = bytes(256)
_BATCH = 500
_DRAIN_MAX_S = 300


class Drain(NamedTuple):
    per_s: float
    cpu_us: float  # of the worker, for each session


@dataclass(frozen=True, slots=True)
class Backlog:
    """A theme that is filled again for each measurement."""

    client: Client
    url: str
    log: Path
    sessions: int
    concurrency: int

    async def fill(self) -> None:
        for start in range(0, self.sessions, _BATCH):
            batch = range(min(_BATCH, self.sessions - start))
            await asyncio.gather(*(self.client.new(_THEME, _DATA, after=0) for _ in batch))

    async def drain(self, style: str, *, in_app: bool) -> Drain:
        """Measure a new worker. Raises `SystemFailed` unless it removes every session."""
        run_app = ["ritornello.cli", "run", _WORKER, f"--concurrency={self.concurrency}"]
        command = [sys.executable, "-m", *(run_app if in_app else [_WORKER])]
        environment = {
            "RITORNELLO_URL": self.url,
            "BENCH_THEME": _THEME,
            "BENCH_STYLE": style,
            "BENCH_CONCURRENCY": str(self.concurrency),
            "BENCH_SESSIONS": str(self.sessions),
        }
        async with running(command, self.log, environment, stdout=subprocess.PIPE) as worker:
            async with asyncio.timeout(_DRAIN_MAX_S):
                line = await worker.stdout.readline() if worker.stdout else b""

        theme = await self.client.theme(_THEME)
        left = theme.ready + theme.active + theme.stored + theme.parked
        if left or not line:
            raise SystemFailed(f"a worker has left {left} sessions:\n{last_words(self.log)}")
        return Drain(*map(float, line.split()))


async def compare(backlog: Backlog, style: str, pairs: int) -> float:
    """Print the row of a style, and return its ratio."""
    bare: list[Drain] = []
    app: list[Drain] = []
    for number in range(pairs):
        for drains in (app, bare) if number % 2 else (bare, app):
            await backlog.fill()
            drains.append(await backlog.drain(style, in_app=drains is app))

    ratios = [new.per_s / base.per_s for new, base in zip(app, bare, strict=True)]
    rates = (f"{median(drain.per_s for drain in drains):,.0f}" for drains in (bare, app))
    costs = (f"{median(drain.cpu_us for drain in drains):.0f}" for drains in (bare, app))
    spread = f"{median(ratios):.3f} ({min(ratios):.2f} to {max(ratios):.2f})"
    print(row(style, *rates, spread, ", ".join(costs)), flush=True)
    return median(ratios)


async def run(directory: Path, options: argparse.Namespace) -> bool:
    """Print the table, and return whether both styles meet the goal."""
    # One node leaves a core to the worker, so that the worker's overhead shows.
    async with LocalCluster(directory / "node", nodes=1, http_port=0, restarts=False) as cluster:
        await cluster.wait_until_ready()
        [url] = cluster.urls
        async with Client(url) as client:
            log = directory / "workers.log"
            backlog = Backlog(client, url, log, options.sessions, options.concurrency)
            print(head("Sessions/s", "`Worker`", "`@app.handler`", "Ratio", "CPU of each, µs"))
            ratios = [await compare(backlog, style, options.pairs) for style in ("async", "sync")]
    return min(ratios) >= GOAL


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.handlers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--pairs", type=int, default=8, help="for each style (default: 8)")
    parser.add_argument("--sessions", type=int, default=10_000, help="backlog (default: 10000)")
    parser.add_argument("--concurrency", type=int, default=100, help="of a worker (default: 100)")
    parser.add_argument("--directory", type=Path, help="directory for all data, on a real disk")
    options = parser.parse_args()
    if options.pairs < 1 or not 1 <= options.concurrency < options.sessions:
        parser.error("--pairs and --concurrency must be positive, and --sessions above the latter")

    with tempfile.TemporaryDirectory(prefix="ritornello-bench-", dir=options.directory) as folder:
        print(describe(Path(folder)))
        is_met = asyncio.run(run(Path(folder), options))
    print(f"\nThe goal is a ratio of at least {GOAL}: {'met' if is_met else 'MISSED'}.")
    return 0 if is_met else MISSED_STATUS


if __name__ == "__main__":
    sys.exit(main())
