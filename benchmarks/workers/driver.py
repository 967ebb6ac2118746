"""The client process of a system: `python -m benchmarks.workers.driver LOOP`.

It reads commands from standard input, one JSON object per line. For each, it runs a burst, and
prints its `Timing`. A command names a client: the class `Client` of the module `on_NAME`. It has
the calls that its loads need; `on_ritornello` and `on_app` together have them all.
"""

import asyncio
import importlib
import json
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from math import ceil
from statistics import median
from typing import Any, NamedTuple

import uvloop

from benchmarks.peers.peer import DATA
from benchmarks.programs import SystemFailed
from benchmarks.workers.jobs import Jobs, Settings

Client = Any  # a system has only the methods that its loads need

_FILL_BATCH = 500
_BULK_JOBS = 10_000
_IDLE_S = 0.003  # time for a worker to ask for its next job
_REMOVAL_S = 10.0
_POLL_S = 0.01

# A window is the number of jobs that a worker fetches at once. A burst needs many, because their
# handlers run in clusters. Sleeping handlers need fewer, because fetching is little of their time.
_RAMP_UP_WINDOWS = 2
_TIMED_WINDOWS_MIN = 8
_TIMED_WINDOWS_MIN_SLEEPING = 2


class Timing(NamedTuple):
    each_s: float  # the burst's duration per job or request
    latency_s: float = 0.0  # the median, if the load measures it


class Driver:
    """One burst of `count` jobs or requests."""

    def __init__(self, client: Client, count: int, settings: Settings, sleep_s: float) -> None:
        self._client = client
        self._count = count
        self._settings = settings
        self._sleep_s = sleep_s

    async def drain(self) -> Timing:
        return await self._drain(self._client.work)

    async def drain_in_threads(self) -> Timing:
        return await self._drain(
            lambda jobs, settings: asyncio.to_thread(self._client.work_in_threads, jobs, settings)
        )

    async def enqueue(self) -> Timing:
        async def create_each(payloads: list[bytes]) -> None:
            for payload in payloads:
                await self._client.create(payload)

        return await self._enqueue(create_each, Jobs(self._count))

    async def enqueue_many(self) -> Timing:
        return await self._enqueue(self._client.fill, Jobs(_BULK_JOBS))

    async def latency(self) -> Timing:
        latencies_s = []
        async with self._idle_worker() as jobs:
            for number, payload in enumerate(jobs.payloads):
                await asyncio.sleep(_IDLE_S)
                begin_s = time.perf_counter()
                await self._client.create(payload)
                await jobs.until_acknowledged(number + 1)
                handled_s, _ = jobs.calls[number]
                latencies_s.append(handled_s - begin_s)
        return Timing(jobs.seconds_each(skipped=1), median(latencies_s[1:]))

    async def post(self) -> Timing:
        async with self._idle_worker() as jobs:
            for number, payload in enumerate(jobs.payloads):
                await self._client.post(payload)
                await jobs.until_acknowledged(number + 1)
        return Timing(jobs.seconds_each(skipped=1))

    async def read(self) -> Timing:
        async def read() -> None:
            if await self._client.read() != DATA:
                raise SystemFailed("a read returned the wrong value")

        return await self._repeat(read)

    async def write(self) -> Timing:
        return await self._repeat(self._client.write)

    async def _drain(self, work: Callable[[Jobs, Settings], Awaitable[None]]) -> Timing:
        """Time the steady state: the worker's start and its last window do not count."""
        window = self._client.window(self._settings) or self._settings.concurrency
        windows_min = _TIMED_WINDOWS_MIN_SLEEPING if self._sleep_s else _TIMED_WINDOWS_MIN
        first = _RAMP_UP_WINDOWS * window
        last = first + max(windows_min, ceil(self._count / window)) * window
        jobs = Jobs(last + window, self._sleep_s)
        for start in range(0, jobs.count, _FILL_BATCH):
            await self._client.fill(jobs.payloads[start : start + _FILL_BATCH])

        await work(jobs, self._settings)
        await self._check(jobs)
        return Timing(jobs.seconds_each_between(first, last))

    async def _enqueue(self, add: Callable[[list[bytes]], Awaitable[None]], jobs: Jobs) -> Timing:
        begin_s = time.perf_counter()
        await add(jobs.payloads)
        each_s = (time.perf_counter() - begin_s) / jobs.count

        stored = await self._client.count_jobs()
        if stored != jobs.count:
            raise SystemFailed(f"the server has {stored} of {jobs.count} enqueued jobs")
        await self._client.discard(jobs)
        return Timing(each_s)

    @asynccontextmanager
    async def _idle_worker(self) -> AsyncIterator[Jobs]:
        jobs = Jobs(self._count)
        async with asyncio.TaskGroup() as tasks:
            worker = tasks.create_task(self._client.work(jobs, self._settings))
            yield jobs
            await worker
        await self._check(jobs)

    async def _check(self, jobs: Jobs) -> None:
        jobs.check()
        # JetStream removes a message some time after its acknowledgement.
        deadline_s = time.monotonic() + _REMOVAL_S
        while left := await self._client.count_jobs():
            if time.monotonic() > deadline_s:
                raise SystemFailed(f"the server still has {left} of {jobs.count} jobs")
            await asyncio.sleep(_POLL_S)

    async def _repeat(self, request: Callable[[], Awaitable[None]]) -> Timing:
        shared = iter(range(self._count))

        async def call() -> None:
            for _ in shared:
                await request()

        begin_s = time.perf_counter()
        await asyncio.gather(*(call() for _ in range(self._settings.concurrency)))
        return Timing((time.perf_counter() - begin_s) / self._count)


async def serve() -> None:
    clients: dict[tuple[str, int], Client] = {}  # they stay connected until the process ends
    # The loop must keep running between bursts, so that the clients respond to pings.
    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        name = command["client"]
        port = command["port"]
        if (name, port) not in clients:
            clients[name, port] = importlib.import_module(f"benchmarks.workers.on_{name}").Client()
            await clients[name, port].connect(port)
        settings = Settings(*command["settings"])
        driver = Driver(clients[name, port], command["count"], settings, command["sleep_s"])
        print(json.dumps(await getattr(driver, command["do"])()), flush=True)


if __name__ == "__main__":
    run = uvloop.run if sys.argv[1] == "uvloop" else asyncio.run
    run(serve())
