# mypy: disable-error-code="import-not-found, untyped-decorator"
"""Oban for Python, embedded in the program, with its default pool and options.

A worker fetches jobs for its free slots and acknowledges finished ones, each in one statement. It
does not read ahead. Finished jobs stay in the table.
"""

from typing import Any

from oban import Oban, schema, worker

from benchmarks.workers.jobs import Jobs, Settings
from benchmarks.workers.table_queue import TableQueue


@worker()
class Ship:
    jobs: Jobs

    async def process(self, job: Any) -> None:  # noqa: ANN401 - Oban may not be installed
        await self.jobs.handle_async(job.args["text"].encode())


_ship: Any = Ship  # the decorator has added methods


class Client(TableQueue):
    table = "oban_jobs"
    is_open = "state <> 'completed'"

    async def connect(self, port: int) -> None:
        await super().connect(port)
        self._pool = await Oban.create_pool(self._url)
        await schema.install(self._pool)
        self._producer = Oban(pool=self._pool, name="producer")

    async def create(self, payload: bytes) -> None:
        await self._producer.enqueue(_ship.new({"text": payload.decode()}))

    async def fill(self, payloads: list[bytes]) -> None:
        await self._producer.enqueue_many(
            [_ship.new({"text": payload.decode()}) for payload in payloads]
        )

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        await self._tidy()
        Ship.jobs = jobs
        async with Oban(pool=self._pool, queues={"default": settings.concurrency}):
            await jobs.until_handled()
