# mypy: disable-error-code="import-not-found, untyped-decorator"
"""Procrastinate on psycopg, with a connection for each slot of the worker.

A worker fetches and finishes each job in a statement of its own, and does not read ahead. Finished
jobs stay in the table, with their events.
"""

from procrastinate import App, PsycopgConnector

from benchmarks.workers.jobs import Jobs, Settings
from benchmarks.workers.table_queue import TableQueue

_CONNECTIONS = 10


class Client(TableQueue):
    table = "procrastinate_jobs"
    is_open = "status <> 'succeeded'"
    history = "procrastinate_events"
    _jobs: Jobs

    async def connect(self, port: int) -> None:
        await super().connect(port)
        self._app = App(connector=PsycopgConnector(conninfo=self._url, min_size=_CONNECTIONS))
        await self._app.open_async()
        await self._app.schema_manager.apply_schema_async()

        @self._app.task(name="ship")
        async def ship(text: str) -> None:
            await self._jobs.handle_async(text.encode())

        self._ship = ship

    async def create(self, payload: bytes) -> None:
        await self._ship.defer_async(text=payload.decode())

    async def fill(self, payloads: list[bytes]) -> None:
        await self._ship.batch_defer_async(*({"text": payload.decode()} for payload in payloads))

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        await self._tidy()
        self._jobs = jobs
        await self._app.run_worker_async(
            concurrency=settings.concurrency, wait=False, install_signal_handlers=False
        )
