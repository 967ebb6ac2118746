# mypy: disable-error-code="import-not-found"
"""SAQ's Redis queue. By default, it keeps each job with its result for ten minutes.

A worker takes a job, marks it as active, and finishes it after its function. Each of these writes
waits for the primary's fsync, but for no replica. It does not read ahead.
"""

import asyncio
from typing import Any

from saq import Queue, Worker

from benchmarks.workers.jobs import Jobs, Settings
from ritornello_api.dev import HOST

_FUNCTION = "handle"


class Client:
    async def connect(self, port: int) -> None:
        self._queue = Queue.from_url(f"redis://{HOST}:{port}")
        await self._queue.connect()

    async def fill(self, payloads: list[bytes]) -> None:
        await asyncio.gather(
            *(self._queue.enqueue(_FUNCTION, payload=payload.decode()) for payload in payloads)
        )

    def window(self, _settings: Settings) -> int:
        return 0

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        async def handle(_context: object, *, payload: str) -> None:
            await jobs.handle_async(payload.encode())

        async def count(_context: object) -> None:
            jobs.acknowledge()
            if jobs.remaining <= 0:
                worker.event.set()

        worker: Any = Worker(
            self._queue,
            [(_FUNCTION, handle)],
            concurrency=settings.concurrency,
            after_process=count,
        )
        worker.SIGNALS = []  # SIGTERM must end the process, not just this burst

        # A starting worker sweeps the queue, unless that was done in the last minute. Do it before
        # any job is taken, so that the sweep cannot mistake one for abandoned.
        await self._queue.sweep()
        await worker.start()

    async def count_jobs(self) -> int:
        return int(await self._queue.count("incomplete"))
