"""Ritornello's bare `Worker` and `Client`, and a batch handler."""

import asyncio
from contextlib import suppress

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
_BATCHES_HELD = 2  # one is in the handler while the next is fetched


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
        return _BATCHES_HELD * settings.batch if settings.batch else settings.prefetch

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        """Run a worker until it has finished all jobs."""
        if settings.batch:
            await self._work_in_batches(jobs, settings.batch)
            return
        worker = ritornello.Worker(
            self._client, concurrency=settings.concurrency, prefetch=settings.prefetch
        )

        @worker.handler(_THEME)
        async def handle(session: ritornello.Session) -> ritornello.Remove:
            await jobs.handle_async(session.data)
            # Without prefetch, the task ends with the response to the verdict.
            task = asyncio.current_task()
            if task and not settings.prefetch:
                task.add_done_callback(lambda _: jobs.acknowledge())
            return ritornello.Remove()

        await asyncio.gather(worker.run(), jobs.when_handled(worker.stop))

    async def _work_in_batches(self, jobs: Jobs, batch: int) -> None:
        app = ritornello.App(self._url)

        @app.handler(_THEME, batch=batch)
        async def handle(sessions: list[ritornello.Session]) -> ritornello.Remove:
            for session in sessions:
                await jobs.handle_async(session.data)
            return ritornello.Remove()

        worker = app.worker()
        await asyncio.gather(worker.run(), jobs.when_handled(worker.stop))

    def work_in_threads(self, jobs: Jobs, settings: Settings) -> None:
        with ritornello.sync.Client(self._url) as client:
            worker = ritornello.sync.Worker(
                client, concurrency=settings.concurrency, prefetch=settings.prefetch
            )

            @worker.handler(_THEME)
            def handle(session: ritornello.sync.Session) -> ritornello.Remove:
                jobs.handle(session.data)
                return ritornello.Remove()

            asyncio.run_coroutine_threadsafe(jobs.when_handled(worker.stop), self._loop)
            worker.run()

    async def count_jobs(self) -> int:
        """The number of jobs that the server has, in any state."""
        theme = await self._client.theme(_THEME)
        return theme.ready + theme.active + theme.stored + theme.parked

    async def read(self) -> bytes:
        return (await self._client.get((STORED_THEME, READ_KEY))).data

    async def write(self) -> None:
        await self._client.new(STORED_THEME, DATA, after=_DAY_S)
