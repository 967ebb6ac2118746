"""Compares a handler in an app with a bare `Worker`: `python -m benchmarks.handlers`.

Each worker drains backlogs at one node, with a handler that only returns `Remove()`. The app runs
under `ritornello run`. The first pair, and the first tenth of each backlog, are a warm-up. A pair's
two drains follow each other at once, in alternating order, because a machine's speed drifts. The
table shows medians, and the range of the pairs.
"""

import argparse
import asyncio
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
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
_DATA = bytes(256)
_BATCH = 500
_DRAIN_MAX_S = 300


class Drain(NamedTuple):
    per_s: float
    cpu_us: float  # of the worker, for each session


@dataclass(frozen=True, slots=True)
class Backlog:
    """A worker's theme, which is filled again for each measurement."""

    client: Client
    theme: str
    sessions: int
    figures: asyncio.StreamReader  # the worker prints a line for each backlog
    log: Path

    async def fill(self) -> None:
        await self.client.pause_theme(self.theme)
        for start in range(0, self.sessions, _BATCH):
            batch = range(min(_BATCH, self.sessions - start))
            await asyncio.gather(*(self.client.new(self.theme, _DATA, after=0) for _ in batch))

    async def drain(self) -> Drain:
        """Measure the worker. Raises `SystemFailed` if it exits."""
        await self.client.resume_theme(self.theme)
        async with asyncio.timeout(_DRAIN_MAX_S):
            line = await self.figures.readline()
        if not line:
            raise SystemFailed(f"a worker has exited:\n{last_words(self.log)}")
        return Drain(*map(float, line.split()))


@asynccontextmanager
async def working(
    url: str, log: Path, style: str, options: argparse.Namespace, *, in_app: bool
) -> AsyncIterator[Backlog]:
    """Run a worker. Raises `SystemFailed` unless it removes every session."""
    theme = f"{style}-{'app' if in_app else 'bare'}"
    run_app = ["ritornello.cli", "run", _WORKER, f"--concurrency={options.concurrency}"]
    command = [sys.executable, "-m", *(run_app if in_app else [_WORKER])]
    environment = {
        "RITORNELLO_URL": url,
        "BENCH_THEME": theme,
        "BENCH_STYLE": style,
        "BENCH_CONCURRENCY": str(options.concurrency),
        "BENCH_SESSIONS": str(options.sessions),
    }
    async with Client(url) as client:
        async with running(command, log, environment, stdout=subprocess.PIPE) as worker:
            assert worker.stdout is not None  # noqa: S101 - narrows the type
            yield Backlog(client, theme, options.sessions, worker.stdout, log)

        view = await client.theme(theme)
        if left := view.ready + view.active + view.stored + view.parked:
            raise SystemFailed(f"a worker has left {left} sessions:\n{last_words(log)}")


async def compare(url: str, log: Path, style: str, options: argparse.Namespace) -> float:
    """Print the row of a style, and return its ratio."""
    bare: list[Drain] = []
    app: list[Drain] = []
    async with (
        working(url, log, style, options, in_app=False) as of_bare,
        working(url, log, style, options, in_app=True) as of_app,
    ):
        order = [(of_bare, bare), (of_app, app)]
        for _ in range(options.pairs + 1):
            for backlog, _drains in order:
                await backlog.fill()
            for backlog, drains in order:
                drains.append(await backlog.drain())
            order.reverse()
    del bare[0], app[0]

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
        log = directory / "workers.log"
        print(
            head(
                "Throughput, sessions/s",
                "`Worker`",
                "`@app.handler`",
                "Ratio",
                "CPU time per session, µs",
            )
        )
        ratios = [await compare(url, log, style, options) for style in ("async", "sync")]
    return min(ratios) >= GOAL


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.handlers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--pairs", type=int, default=60, help="for each style (default: 60)")
    parser.add_argument("--sessions", type=int, default=1000, help="backlog (default: 1000)")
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
