"""PgQueuer with large batches, as it advises for short jobs. A semaphore limits the handlers."""

import asyncio

from benchmarks.workers import on_pgqueuer
from benchmarks.workers.jobs import Jobs, Settings

_HELD_MAX = 200


class Client(on_pgqueuer.Client):
    def window(self, _settings: Settings) -> int:
        return _HELD_MAX

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        slots = asyncio.Semaphore(settings.concurrency)

        async def handle(payload: bytes) -> None:
            async with slots:
                await jobs.handle_async(payload)

        await self._run_worker(jobs, handle, _HELD_MAX)
