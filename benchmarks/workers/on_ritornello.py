"""Ritornello, with default options unless the load has `prefetch` or `batch`.

A baseline runs this too, so it uses only the public API. A build that lacks one of those options
runs a plain worker instead.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from inspect import signature
from typing import Any

import aiohttp

import ritornello
import ritornello.sync
from benchmarks.peers.peer import DATA, READ_KEY
from benchmarks.peers.ritornello import STORED_THEME
from benchmarks.workers.jobs import Jobs, Settings
from ritornello.errors import KeyConflict
from ritornello_api.dev import HOST

_THEME = "jobs"
_DAY_S = 86_400
_TXN_OPERATIONS = 128
_HAS_PREFETCH = "prefetch" in signature(ritornello.Worker).parameters
_HAS_BATCH = "batch" in signature(ritornello.App.handler).parameters
_BATCHES_HELD = 2  # one is in the handler while the next is fetched


def _prefetch_option(settings: Settings) -> dict[str, Any]:
    return {"prefetch": settings.prefetch} if settings.prefetch and _HAS_PREFETCH else {}


def _count(jobs: Jobs, stop: Callable[[], None], _task: object = None) -> None:
    """Count a finished job. `on_handled` cannot be used, because it turns prefetching off."""
    jobs.acknowledge()
    if jobs.remaining <= 0:
        stop()


class Client:
    async def connect(self, port: int) -> None:
        self._url = f"http://{HOST}:{port}"
        self._loop = asyncio.get_running_loop()
        self._client = ritornello.Client(self._url)
        self._http = aiohttp.ClientSession(self._url, raise_for_status=True)
        with suppress(KeyConflict):  # the client of another node has created it
            await self._client.new(STORED_THEME, DATA, key=READ_KEY, after=_DAY_S)

    async def create(self, payload: bytes) -> None:
        await self._client.new(_THEME, payload, after=0)

    async def fill(self, payloads: list[bytes]) -> None:
        """Use transactions, as Redis uses a pipeline.

        Single requests would each leave an idempotency key, which expires during the timed part.
        """
        starts = range(0, len(payloads), _TXN_OPERATIONS)
        await asyncio.gather(*(self._create_all(payloads[n : n + _TXN_OPERATIONS]) for n in starts))

    async def _create_all(self, payloads: list[bytes]) -> None:
        async with self._client.txn() as txn:
            for payload in payloads:
                txn.new(_THEME, payload, after=0)

    async def post(self, payload: bytes) -> None:
        path = f"/v1/themes/{_THEME}/sessions?repeat_after=0"
        async with self._http.post(path, data=payload) as response:
            await response.read()

    def window(self, settings: Settings) -> int:
        """The number of jobs that the worker reads ahead, or 0 if it holds just its concurrency."""
        if settings.batch and _HAS_BATCH:
            return _BATCHES_HELD * settings.batch
        return settings.prefetch if _HAS_PREFETCH else 0

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        """Run a worker until all jobs are acknowledged."""
        if settings.batch and _HAS_BATCH:
            await self._work_in_batches(jobs, settings.batch)
        elif _prefetch_option(settings):
            await self._work_with_prefetch(jobs, settings)
        else:
            await self._work_plainly(jobs, settings.concurrency)

    async def _work_plainly(self, jobs: Jobs, concurrency: int) -> None:
        worker = ritornello.Worker(self._client, concurrency=concurrency)
        count = partial(_count, jobs, worker.stop)

        @worker.handler(_THEME)
        async def handle(session: ritornello.Session) -> ritornello.Remove:
            await jobs.handle_async(session.data)
            if task := asyncio.current_task():  # it ends with the response to the verdict
                task.add_done_callback(count)
            return ritornello.Remove()

        await worker.run()

    async def _work_with_prefetch(self, jobs: Jobs, settings: Settings) -> None:
        option = _prefetch_option(settings)
        worker = ritornello.Worker(self._client, concurrency=settings.concurrency, **option)

        @worker.handler(_THEME)
        async def handle(session: ritornello.Session) -> ritornello.Remove:
            await jobs.handle_async(session.data)
            return ritornello.Remove()

        await asyncio.gather(worker.run(), self._stop_when_removed(jobs, worker.stop))

    async def _work_in_batches(self, jobs: Jobs, batch: int) -> None:
        async def handle(sessions: list[ritornello.Session]) -> ritornello.Remove:
            for session in sessions:
                await jobs.handle_async(session.data)
            return ritornello.Remove()

        app = ritornello.App(self._url)
        option: dict[str, Any] = {"batch": batch}
        register: Callable[..., object] = app.handler(_THEME, **option)
        register(handle)
        worker = app.worker()
        await asyncio.gather(worker.run(), self._stop_when_removed(jobs, worker.stop))

    def work_in_threads(self, jobs: Jobs, settings: Settings) -> None:
        option = _prefetch_option(settings)
        with ritornello.sync.Client(self._url) as client:
            worker = ritornello.sync.Worker(client, concurrency=settings.concurrency, **option)

            @worker.handler(_THEME)
            def handle(session: ritornello.sync.Session) -> ritornello.Remove:
                jobs.handle(session.data)
                if not option:
                    _count(jobs, worker.stop)
                return ritornello.Remove()

            if option:
                stopping = self._stop_when_removed(jobs, worker.stop)
                asyncio.run_coroutine_threadsafe(stopping, self._loop)
            worker.run()

    async def _stop_when_removed(self, jobs: Jobs, stop: Callable[[], None]) -> None:
        """Ask the server, because a worker that reads ahead sends verdicts after its handlers."""
        try:
            await jobs.until_handled()
            while await self.count_jobs():
                pass  # a pause would add to the measured time
            jobs.acknowledge(jobs.count)
        finally:
            stop()

    async def count_jobs(self) -> int:
        """The number of jobs that the server has, in any state."""
        theme = await self._client.theme(_THEME)
        return theme.ready + theme.active + theme.stored + theme.parked

    async def read(self) -> bytes:
        return (await self._client.get((STORED_THEME, READ_KEY))).data

    async def write(self) -> None:
        await self._client.new(STORED_THEME, DATA, after=_DAY_S)
