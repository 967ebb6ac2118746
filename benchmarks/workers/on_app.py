"""Ritornello as users write it: an `@app.handler` with a typed payload."""

import asyncio
from dataclasses import dataclass

import ritornello
import ritornello.sync
from benchmarks.workers.jobs import Jobs, Settings
from ritornello_api.dev import HOST

_THEME = "orders"
_FASTEST = Settings(concurrency=64, prefetch=1024)


@dataclass
class Order:
    text: str


class Client:
    _jobs: Jobs
    _has_result = False

    async def connect(self, port: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._url = f"http://{HOST}:{port}"
        self._client = ritornello.Client(self._url)
        self._app = ritornello.App(self._url)

        @self._app.handler(_THEME)
        async def ship(_session: ritornello.Session, order: Order) -> str | ritornello.Remove:
            await self._jobs.handle_async(order.text.encode())
            return "shipped" if self._has_result else ritornello.Remove()

        self._ship = ship

    async def create(self, payload: bytes) -> None:
        await self._ship.new(Order(payload.decode()))

    async def fill(self, payloads: list[bytes]) -> None:
        await self._ship.new_many([Order(payload.decode()) for payload in payloads])

    def window(self, settings: Settings) -> int:
        return settings.prefetch

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        self._jobs = jobs
        self._has_result = settings.has_result
        options = ritornello.WorkerOptions(prefetch=settings.prefetch)
        worker = self._app.worker(settings.concurrency, options)
        await asyncio.gather(worker.run(), jobs.when_handled(worker.stop))

    def work_in_threads(self, jobs: Jobs, settings: Settings) -> None:
        app = ritornello.sync.App(self._url)

        @app.handler(_THEME)
        def ship(_session: ritornello.sync.Session, order: Order) -> ritornello.Remove:
            jobs.handle(order.text.encode())
            return ritornello.Remove()

        options = ritornello.WorkerOptions(prefetch=settings.prefetch)
        worker = app.worker(settings.concurrency, options)
        asyncio.run_coroutine_threadsafe(jobs.when_handled(worker.stop), self._loop)
        worker.run()

    async def discard(self, jobs: Jobs) -> None:
        await self.work(jobs, _FASTEST)
        jobs.check()

    async def count_jobs(self) -> int:
        theme = await self._client.theme(_THEME)
        return theme.ready + theme.active + theme.stored + theme.parked
