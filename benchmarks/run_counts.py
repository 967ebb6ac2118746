"""Measures counts of parked runs: `python -m benchmarks.run_counts [--runs 100000]`.

One `ritornello-server serve` on loopback has `--runs` parked runs. Each has two steps, a traceback
and an error with its own id. The runs have five causes. One client asks for the counts with
several filters, while another one writes without a pause, one request at a time.

Exit status: 0 if the goals were met, 3 if one was missed, 1 if the counts were wrong.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
import uvloop
from aiohttp import ClientSession

from benchmarks.front_end import READY_S, RunError, cpu_s
from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.status import MISSED_STATUS
from ritornello import Client
from ritornello.fields import theme_of
from ritornello.runs.records import Call, Record, Trouble, in_a_row
from ritornello_api.dev import LocalCluster, LocalNode

GOAL_S, GOAL_DELAY_S = 1.0, 0.05
QUERIES = ("function=pay&phase=parked", "function=pay", "", "cause=KeyError", "step=charge")
CAUSES, PER_PAGE, ROUNDS = 5, 500, len(QUERIES)
_encode = msgspec.json.encode


def parking(id: str, number: int) -> dict[str, Any]:
    """What a worker writes for a run that fails in its third step."""
    error = f"KeyError: 'order-{number}'"
    frames = (
        f'  File "/srv/shop/payments.py", line {line}, in charge\n    return pay(orders[order])\n'
        for line in (10, 20, 30, 40, 50 + number % CAUSES)
    )
    trace = f"Traceback (most recent call last):\n{''.join(frames)}{error}\n"
    records = (
        Record(1, step="reserve", value=msgspec.Raw(b"17")),
        Record(2, step="price", value=msgspec.Raw(b"900")),
        Record(0, trouble=Trouble(error, trace, "charge")),
    )
    on = {"id": id, "epoch": 1}
    writes = [{"op": "append", **on, "data": _encode(one)} for one in records]
    return {
        "op": "txn",
        "operations": [*writes, {"op": "park", **on, "reason": in_a_row(5, error)}],
    }


async def fill(client: Client, count: int) -> None:
    theme = theme_of("pay")
    for first in range(0, count, PER_PAGE):
        numbers = range(first, min(first + PER_PAGE, count))
        call = _encode(Call("pay", [msgspec.Raw(b'"order"')]))
        made: list[Any] = await client._ask_all(  # noqa: SLF001
            [{"op": "new", "theme": theme, "key": f"order-{one}", "data": call} for one in numbers]
        )
        if isinstance(made[0], Exception):
            raise RunError(str(made[0]))
        parks = [parking(one.id, number) for one, number in zip(made, numbers, strict=True)]
        for answer in await client._ask_all(parks):  # noqa: SLF001
            if isinstance(answer, Exception):
                raise RunError(str(answer))


async def writes_during(client: Client, task: asyncio.Future[Any]) -> list[float]:
    """The durations of writes, until a task is done."""
    found = []
    while not task.done():
        begin_s = time.perf_counter()
        await client._ask_all([{"op": "new", "theme": 1, "repeat_after": 3600}])  # noqa: SLF001
        found.append(time.perf_counter() - begin_s)
    return found


async def counting(http: ClientSession, node: LocalNode, count: int, query: str) -> float:
    begin_s = time.perf_counter()
    async with http.get(f"{node.url}/v1/run_counts?{query}") as answer:
        found = await answer.json()
    parked = [one["parked"] for one in found.get("counts", ()) if one["value"]]
    if (sum(parked), len(parked)) != (count, CAUSES):
        raise RunError(f"wrong counts: {found}")
    return time.perf_counter() - begin_s


async def measure(node: LocalNode, count: int) -> int:
    async with Client(node.url) as client, ClientSession() as http:
        await http.post(f"{node.url}/v1/functions/pay/runs")  # this names the theme
        await fill(client, count)
        quiet = await writes_during(client, asyncio.ensure_future(asyncio.sleep(ROUNDS)))
        before_s = cpu_s(node)
        first_s = await counting(http, node, count, QUERIES[0])
        work_s = cpu_s(node) - before_s
        print(head(f"With {count:,} parked runs", "Measured"))
        print(row("The first count", f"{first_s:.2f} s, with {work_s:.2f} s of CPU time"))
        times, writes = [], []
        for query in QUERIES:
            task = asyncio.ensure_future(counting(http, node, count, query))
            writes += await writes_during(client, task)
            times.append(task.result())
    print(row(f"The slowest of {ROUNDS} counts during writes", f"{max(times):.2f} s"))
    for name, found in (
        ("Write latency without counts", quiet),
        ("Write latency during counts", writes),
    ):
        print(
            row(name, f"median {median(found) * 1000:.1f} ms, at most {max(found) * 1000:.0f} ms")
        )
    is_met = max(first_s, *times) < GOAL_S and max(writes) - median(quiet) < GOAL_DELAY_S
    return 0 if is_met else MISSED_STATUS


async def run(count: int) -> int:
    with tempfile.TemporaryDirectory() as directory:
        print(describe(Path(directory)), end="\n\n")
        async with LocalCluster(Path(directory), nodes=1, http_port=0, restarts=False) as cluster:
            await cluster.wait_until_ready(timeout_s=READY_S)
            return await measure(cluster.nodes["node-1"], count)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=100_000)
    return uvloop.run(run(parser.parse_args().runs))


if __name__ == "__main__":
    sys.exit(main())
