"""Measures the overhead of an app, and of typed payloads: `python -m benchmarks.handlers`.

It compares a handler in an app with a bare `Worker`, and a typed handler with one that calls
`json.loads`. Each worker drains backlogs at one node, with a handler that only returns `Remove()`.
An app runs under `ritornello run`. The first pair, and the first tenth of each backlog, are a
warm-up. A pair's two drains follow each other at once, in alternating order, because a machine's
speed drifts. The table shows medians, and the standard error of the ratio.
"""

import argparse
import asyncio
import json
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
from benchmarks.ratios import describe_ratios
from benchmarks.status import MISSED_STATUS
from ritornello import Client
from ritornello_api.dev import LocalCluster

GOAL = 0.95  # for each ratio

_WORKER = "benchmarks.handlers_worker"
_DATA = json.dumps(
    {"address": "1 Main Street".ljust(160), "lines": [{"sku": "book", "count": 3}] * 2}
).encode()
_BATCH = 500
_DRAIN_MAX_S = 300


class Variant(NamedTuple):
    name: str  # `handlers_worker` selects the handler by it
    title: str
    python: str = sys.executable


_BARE = Variant("bare", "`Worker`")
_APP = Variant("app", "`@app.handler`")
_JSON = Variant("json", "`json.loads`")
_TYPED = Variant("typed", "a typed payload")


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
    url: str, log: Path, style: str, options: argparse.Namespace, variant: Variant
) -> AsyncIterator[Backlog]:
    """Run a worker. Raises `SystemFailed` unless it removes every session."""
    theme = f"{style}-{variant.name}"
    run_app = ["ritornello.cli", "run", _WORKER, f"--concurrency={options.concurrency}"]
    command = [variant.python, "-m", *([_WORKER] if variant is _BARE else run_app)]
    environment = {
        "RITORNELLO_URL": url,
        "BENCH_THEME": theme,
        "BENCH_STYLE": style,
        "BENCH_VARIANT": variant.name,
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


async def compare(
    url: str, log: Path, style: str, options: argparse.Namespace, pair: tuple[Variant, Variant]
) -> float:
    """Print a row, and return the second variant's throughput as a share of the first one's."""
    first: list[Drain] = []
    second: list[Drain] = []
    async with (
        working(url, log, style, options, pair[0]) as of_first,
        working(url, log, style, options, pair[1]) as of_second,
    ):
        order = [(of_first, first), (of_second, second)]
        for _ in range(options.pairs + 1):
            for backlog, _drains in order:
                await backlog.fill()
            for backlog, drains in order:
                drains.append(await backlog.drain())
            order.reverse()
    del first[0], second[0]

    ratios = [new.per_s / base.per_s for new, base in zip(second, first, strict=True)]
    rates = (f"{median(drain.per_s for drain in drains):,.0f}" for drains in (first, second))
    costs = (f"{median(drain.cpu_us for drain in drains):.0f}" for drains in (first, second))
    title = f"{style}: {pair[0].title}; {pair[1].title}"
    print(row(title, "; ".join(rates), describe_ratios(ratios), "; ".join(costs)), flush=True)
    return median(ratios)


async def run(directory: Path, options: argparse.Namespace) -> bool:
    """Print the table, and return whether all rows meet the goal."""
    # One node leaves a core to the worker, so that the worker's overhead shows.
    async with LocalCluster(directory / "node", nodes=1, http_port=0, restarts=False) as cluster:
        await cluster.wait_until_ready()
        [url] = cluster.urls
        log = directory / "workers.log"
        pairs = [(_BARE, _APP), (_JSON, _TYPED)]
        if options.baseline:
            pairs = [(Variant("baseline", "the baseline's app", options.baseline), _APP)]
        print(head("Handlers", "Throughput, sessions/s", "Ratio", "CPU time per session, µs"))
        ratios = [
            await compare(url, log, style, options, pair)
            for pair in pairs
            for style in ("async", "sync")
        ]
    return min(ratios) >= GOAL


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.handlers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--pairs", type=int, default=60, help="for each row (default: 60)")
    parser.add_argument("--sessions", type=int, default=1000, help="backlog (default: 1000)")
    parser.add_argument("--concurrency", type=int, default=100, help="of a worker (default: 100)")
    parser.add_argument(
        "--baseline", metavar="PYTHON", help="compare with this interpreter's client instead"
    )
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
