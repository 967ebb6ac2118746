"""Measures a search by argument, and the writes beside it: `python -m benchmarks.argument_search`.

One node gets ended runs with about 600 bytes of details each. Then a client writes, one request
after the other, while another one searches all runs. The goal is that no write takes 50 ms longer
than the median without a search.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Awaitable
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import uvloop

import ritornello
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.status import MISSED_STATUS
from ritornello_api.dev import LocalCluster

GOAL_MS = 50
AT_A_TIME = 200
FIRST_ORDER = 10_000_000
QUIET_S = 10
CALL = b'{"function":"invoice","args":[%d,{"name":"Anna Berg","city":"Hamburg","cents":1799}]}'
STEP = b'{"n":1,"step":"charge","value":"%s","at":1790000000000}' % (b"x" * 400)
# Each run has the digit 7, so each one is a candidate.
SEARCHES = {"The oldest order": (FIRST_ORDER, 1), "A digit that matches no argument": (7, 0)}


async def fill(client: ritornello.Client, count: int) -> None:
    orders = iter(range(FIRST_ORDER, FIRST_ORDER + count))

    async def end_some() -> None:
        for order in orders:
            run = await client.new("invoice", CALL % order)
            await run.append(STEP)
            await run.remove()

    await client.set_policy("invoice", history="full")
    await asyncio.gather(*(end_some() for _ in range(AT_A_TIME)))


async def search(app: ritornello.App, argument: int, wanted: int) -> None:
    found = [one async for one in app.runs("invoice", argument=argument)]
    if len(found) != wanted:
        sys.exit(f"the search for {argument} has found {len(found)} runs, not {wanted}")


async def writes_ms(client: ritornello.Client, name: str, work: Awaitable[None]) -> list[float]:
    """Time writes until the work is done, and print their row."""
    working, begun_s = asyncio.ensure_future(work), time.perf_counter()
    took_ms: list[float] = []
    while not working.done():
        sent_s = time.perf_counter()
        await client.new("letter", b"hello", after=3600)
        took_ms.append((time.perf_counter() - sent_s) * 1000)
    working.result()
    figures = time.perf_counter() - begun_s, median(took_ms), max(took_ms)
    print(row(name, f"{len(took_ms):,}", *(f"{one:.1f}" for one in figures)), flush=True)
    return took_ms


async def measure(directory: Path, count: int) -> float:
    """Returns the longest delay of a write, in ms."""
    async with LocalCluster(directory, nodes=1, http_port=0, restarts=False) as cluster:
        await cluster.wait_until_ready()
        app = ritornello.App(cluster.urls[0])
        searcher = await app._opened()  # noqa: SLF001
        async with ritornello.Client(cluster.urls[0]) as client:
            await fill(client, count)
            if (await app.count_runs(ended=True, key="none")).gaps:
                sys.exit("the history lacks runs")
            print(
                head(
                    f"{count:,} ended runs",
                    "Writes",
                    "Duration, s",
                    "Median write latency, ms",
                    "Maximum, ms",
                )
            )
            usual_ms = median(await writes_ms(client, "No search", asyncio.sleep(QUIET_S)))
            slowest_ms = [
                max(await writes_ms(client, name, search(app, *one)))
                for name, one in SEARCHES.items()
            ]
        await searcher.close()
    return max(slowest_ms) - usual_ms


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=1_000_000, help="(default a million: 1 GB)")
    arguments = parser.parse_args()
    print(describe())
    with TemporaryDirectory() as folder:
        delay_ms = uvloop.run(measure(Path(folder), arguments.runs))
    if delay_ms > GOAL_MS:
        print(f"missed the goal of {GOAL_MS} ms: a write waited {delay_ms:.0f} ms", file=sys.stderr)
        sys.exit(MISSED_STATUS)


if __name__ == "__main__":
    main()
