# mypy: disable-error-code="import-not-found, import-untyped, untyped-decorator"
"""PgQueuer on asyncpg, its faster driver, with durable tables.

`max_concurrent_tasks` limits the jobs that a worker holds, to 100 by default. Batches have half
that size: at a limit of 10, full ones were no faster. Finished jobs move to a log table.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import asyncpg
from pgqueuer import AsyncpgDriver, Queries, QueueManager

from benchmarks.workers.jobs import Jobs, Settings
from benchmarks.workers.table_queue import TableQueue

_ENTRYPOINT = "ship"


def _encode(payload: bytes) -> bytes:
    return json.dumps({"text": payload.decode()}).encode()


class Client(TableQueue):
    table = "pgqueuer"
    is_open = "true"
    history = "pgqueuer_log"

    async def connect(self, port: int) -> None:
        await super().connect(port)
        self._queries = Queries(AsyncpgDriver(await asyncpg.connect(self._url)))
        if not await self._queries.has_table(self.table):  # both kinds of worker use it
            await self._queries.install()

    async def create(self, payload: bytes) -> None:
        await self._queries.enqueue(_ENTRYPOINT, _encode(payload))

    async def fill(self, payloads: list[bytes]) -> None:
        count = len(payloads)
        await self._queries.enqueue(
            [_ENTRYPOINT] * count, list(map(_encode, payloads)), [0] * count
        )

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        await self._run_worker(jobs, jobs.handle_async, held_max=settings.concurrency)

    async def _run_worker(
        self, jobs: Jobs, handle: Callable[[bytes], Awaitable[None]], held_max: int
    ) -> None:
        await self._tidy()
        connection = await asyncpg.connect(self._url)
        manager = QueueManager(Queries(AsyncpgDriver(connection)))

        @manager.entrypoint(_ENTRYPOINT)
        async def ship(job: Any) -> None:  # noqa: ANN401 - PgQueuer may not be installed
            await handle(json.loads(job.payload)["text"].encode())

        await asyncio.gather(
            manager.run(batch_size=held_max // 2, max_concurrent_tasks=held_max),
            jobs.when_handled(manager.shutdown.set),
        )
        await connection.close()
