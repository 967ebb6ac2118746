"""Ritornello, with default options. A baseline runs this too, so it uses only the public API."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import aiohttp

import ritornello
import ritornello.sync
from benchmarks.peers.peer import DATA, READ_KEY
from benchmarks.peers.ritornello import STORED_THEME
from benchmarks.workers.jobs import Jobs
from ritornello.errors import KeyConflict
from ritornello_api.dev import HOST

_THEME = "jobs"
_DAY_S = 86_400


def _count(jobs: Jobs, stop: Callable[[], None], _task: object = None) -> None:
    """Count a finished job. `on_handled` cannot be used, because it turns prefetching off."""
    jobs.acknowledge()
    if jobs.remaining <= 0:
        stop()


class Client:
    async def connect(self, port: int) -> None:
        self._url = f"http://{HOST}:{port}"
        self._client = ritornello.Client(self._url)
        self._http = aiohttp.ClientSession(self._url, raise_for_status=True)
        with suppress(KeyConflict):  # the client of another node has created it
            await self._client.new(STORED_THEME, DATA, key=READ_KEY, after=_DAY_S)

    async def create(self, payload: bytes) -> None:
        await self._client.new(_THEME, payload, after=0)

    async def fill(self, payloads: list[bytes]) -> None:
        await asyncio.gather(*map(self.create, payloads))

    async def post(self, payload: bytes) -> None:
        path = f"/v1/themes/{_THEME}/sessions?repeat_after=0"
        async with self._http.post(path, data=payload) as response:
            await response.read()

    async def work(self, jobs: Jobs, concurrency: int) -> None:
        """Run a worker until all jobs are acknowledged."""
        worker = ritornello.Worker(self._client, concurrency=concurrency)
        count = partial(_count, jobs, worker.stop)

        @worker.handler(_THEME)
        async def handle(session: ritornello.Session) -> ritornello.Remove:
            jobs.handle(session.data)
            if task := asyncio.current_task():  # it ends with the response to the verdict
                task.add_done_callback(count)
            return ritornello.Remove()

        await worker.run()

    def work_in_threads(self, jobs: Jobs, concurrency: int) -> None:
        with ritornello.sync.Client(self._url) as client:
            worker = ritornello.sync.Worker(client, concurrency=concurrency)

            @worker.handler(_THEME)
            def handle(session: ritornello.sync.Session) -> ritornello.Remove:
                jobs.handle(session.data)
                _count(jobs, worker.stop)
                return ritornello.Remove()

            worker.run()

    async def count_jobs(self) -> int:
        """The number of jobs that the server has, in any state."""
        theme = await self._client.theme(_THEME)
        return theme.ready + theme.active + theme.stored + theme.parked

    async def read(self) -> bytes:
        return (await self._client.get((STORED_THEME, READ_KEY))).data

    async def write(self) -> None:
        await self._client.new(STORED_THEME, DATA, after=_DAY_S)
