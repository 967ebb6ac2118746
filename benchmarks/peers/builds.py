"""Compares two builds of the server under the loads of `peers`.

    python -m benchmarks.peers.builds OTHER_VENV/bin/python

Each burst gets a new cluster, which runs alone. A cluster writes checkpoints for seconds after a
burst, so two that take turns disturb each other by more than builds usually differ.
"""

import argparse
import asyncio
import sys
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.peers.__main__ import CALLERS, LOADS, compile_load, measure
from benchmarks.peers.ritornello import Ritornello
from benchmarks.ratios import describe_ratios


async def _rate(python: str, program: Path, load: str, callers: int, seconds: float) -> float:
    """The throughput of a new cluster of the build that `python` has."""
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(TemporaryDirectory(dir=program.parent))
        cluster = Ritornello(Path(directory), python)
        await cluster.start(stack)
        burst = await asyncio.to_thread(measure, program, cluster, load, callers, seconds)
    return burst.rate


async def _compare(baseline: str, program: Path, pairs: int, seconds: float) -> None:
    print(head("Load", "Callers", "Throughput, per second", "Baseline", "Speedup"))
    for load, callers in product(LOADS, CALLERS):
        ours: list[float] = []
        theirs: list[float] = []
        builds = [(sys.executable, ours), (baseline, theirs)]
        for _ in range(pairs):
            builds.reverse()
            for python, rates in builds:
                rates.append(await _rate(python, program, load, callers, seconds))

        speedup = describe_ratios([our / their for our, their in zip(ours, theirs, strict=True)])
        medians = f"{median(ours):,.0f}", f"{median(theirs):,.0f}"
        print(row(load, callers, *medians, speedup), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.peers.builds",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("baseline", metavar="PYTHON", help="an interpreter that has another build of the server")
    add("--pairs", type=int, default=12, help="pairs of bursts for each load (default: 12)")
    add("--seconds", type=float, default=1.0, help="duration of a burst (default: 1)")
    add("--directory", type=Path, help="directory for all data, on a real disk")
    options = parser.parse_args()

    with TemporaryDirectory(prefix="ritornello-bench-", dir=options.directory) as directory:
        print(describe(Path(directory)))
        program = compile_load(Path(directory))
        asyncio.run(_compare(options.baseline, program, options.pairs, options.seconds))


if __name__ == "__main__":
    main()
