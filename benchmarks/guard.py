"""Measures what the guard costs: `python -m benchmarks.guard`.

One worker does short batches of runs, with and without the guard in turn. Longer ones would not do,
because the speed of a machine varies more from second to second than the guard costs. Another
process has the server in memory, and moves its clock instead of waiting for sleeps.
"""

import argparse
import asyncio
import json
import multiprocessing
import sys
import time
from multiprocessing.connection import Connection
from statistics import median
from typing import NamedTuple

import uvloop

import ritornello
from benchmarks.machine import describe
from benchmarks.status import MISSED_STATUS
from ritornello.sync import Client
from ritornello.testing import LocalServer

BATCH = 20
WARM_UP = 3  # pairs, in which the guard reads the source and looks at the first steps


class Load(NamedTuple):
    title: str
    goal: float


LOADS = {
    "plain": Load("No steps", 0.02),
    "steps": Load("Three steps", 0.02),
    "leaves": Load("Two steps, and a replay after a sleep between them", 0.05),
}


async def echo(value: object) -> str:
    return str(value)


def define(app: ritornello.App) -> None:
    @app.function
    async def plain() -> None: ...

    @app.function
    async def steps() -> None:
        for number in range(3):
            await app.step(echo, number)

    @app.function
    async def leaves() -> object:
        order = {"id": 7, "address": "1 Main Street", "items": ["tea", "cup"]}
        label = await app.step(echo, order["id"])
        await app.sleep("1h")
        await app.step(echo, label)
        return order


def work(url: str, pipe: Connection) -> None:
    """Run a worker. Each message turns its guard on or off, and gets the CPU time so far."""
    app = ritornello.App(url)
    define(app)

    def answer() -> None:
        app._parts.has_guard = pipe.recv()  # two apps would differ in more than their guards  # noqa: SLF001
        pipe.send(time.process_time())

    async def run() -> None:
        asyncio.get_running_loop().add_reader(pipe, answer)
        await app.worker().run()

    uvloop.run(run())  # as `ritornello run` does


class Cost(NamedTuple):
    """CPU time for each run, in µs."""

    worker: float
    whole: float  # with the node


class Driver:
    def __init__(self, server: LocalServer, client: Client, pipe: Connection) -> None:
        self._server = server
        self._client = client
        self._pipe = pipe

    def measure(self, load: str, *, guard: bool) -> Cost:
        for _ in range(BATCH):
            self._client.new(load, json.dumps({"function": load}), after="1h")
        before = self._cost_so_far(guard=guard)
        if load == "leaves":
            self._advance(load, stored=BATCH)
        self._advance(load, stored=0)
        after = self._cost_so_far(guard=guard)
        return Cost(after.worker - before.worker, after.whole - before.whole)

    def _advance(self, name: str, *, stored: int) -> None:
        """Make the runs due, and wait until the worker is idle."""
        self._server.clock.advance("61m")
        while True:
            time.sleep(0.02)
            theme = self._client.theme(name)
            if not theme.ready and not theme.active:
                break
        if theme.stored != stored or theme.parked:
            raise RuntimeError(f"{stored} runs must be stored, and none parked: {theme}")

    def _cost_so_far(self, *, guard: bool) -> Cost:
        async def thread_s() -> float:
            return time.thread_time()

        self._pipe.send(guard)
        worker_s = self._pipe.recv()
        node_s = self._server._submit(thread_s).result()  # noqa: SLF001
        return Cost(worker_s * 1e6 / BATCH, (worker_s + node_s) * 1e6 / BATCH)


def pairs_of(load: str, count: int) -> list[tuple[Cost, Cost]]:
    """The costs with and without the guard. Each goes first in half of the pairs."""
    ours, its = multiprocessing.Pipe()
    with LocalServer() as server:
        url = server._clock_driver.server.url  # without the proxy for faults, which is slow  # noqa: SLF001
        worker = multiprocessing.get_context("spawn").Process(target=work, args=(url, its))
        worker.start()
        try:
            with Client(url) as client:
                driver = Driver(server, client, ours)
                pairs = []
                for number in range(WARM_UP + count):
                    order = (True, False) if number % 2 else (False, True)
                    costs = {one: driver.measure(load, guard=one) for one in order}
                    pairs.append((costs[True], costs[False]))
        finally:
            worker.kill()
    return pairs[WARM_UP:]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=500, help="(default 500)")
    parser.add_argument("--only", nargs="+", choices=LOADS, default=LOADS, help="only these loads")
    arguments = parser.parse_args()
    print(describe())
    print("\n| Load | Worker CPU, µs | Overhead | Worker and node CPU, µs | Overhead | Goal |")
    print("| --- | --: | --: | --: | --: | --: |")
    status = 0
    for load in arguments.only:
        title, goal = LOADS[load]
        pairs = pairs_of(load, arguments.pairs)
        worker_us = median(off.worker for _, off in pairs)
        whole_us = median(off.whole for _, off in pairs)
        worker = median(on.worker / off.worker - 1 for on, off in pairs)
        whole = median(on.whole / off.whole - 1 for on, off in pairs)
        figures = f"{worker_us:,.0f} | {worker:+.1%} | {whole_us:,.0f} | {whole:+.1%} | {goal:.0%}"
        print(f"| {title} | {figures} |", flush=True)
        if whole > goal:
            status = MISSED_STATUS
    return status


if __name__ == "__main__":
    sys.exit(main())
