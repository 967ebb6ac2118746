# mypy: disable-error-code="import-not-found"
"""taskiq with `RedisStreamBroker`, its only Redis broker that acknowledges, and no result backend.

This is the receiver of `taskiq worker --workers 1 --max-async-tasks N --max-threadpool-threads N`.
It acknowledges each message after its task, and waits for the primary's fsync, but for no replica.
It reads 100 messages at once. Acknowledged messages stay in the stream.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import redis.asyncio
from taskiq.receiver import Receiver
from taskiq_redis import RedisStreamBroker

from benchmarks.workers.jobs import Jobs, Settings
from ritornello_api.dev import HOST

_TASK = "handle"


class Client:
    async def connect(self, port: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._redis = redis.asyncio.Redis(host=HOST, port=port)
        self._broker = RedisStreamBroker(f"redis://{HOST}:{port}")
        self._task = self._broker.register_task(lambda _payload: None, _TASK)  # only for sending
        await self._broker.startup()

    async def fill(self, payloads: list[bytes]) -> None:
        for payload in payloads:
            await self._task.kiq(payload.decode())

    def window(self, _settings: Settings) -> int:
        return int(self._broker.count or 0)

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        async def handle(payload: str) -> None:
            await jobs.handle_async(payload.encode())

        await self._receive(handle, jobs, settings.concurrency)

    def work_in_threads(self, jobs: Jobs, settings: Settings) -> None:
        def handle(payload: str) -> None:
            jobs.handle(payload.encode())

        receiving = self._receive(handle, jobs, settings.concurrency)
        asyncio.run_coroutine_threadsafe(receiving, self._loop).result()

    async def _receive(self, handle: Callable[[str], object], jobs: Jobs, concurrency: int) -> None:
        self._broker.register_task(handle, _TASK)
        with ThreadPoolExecutor(concurrency) as threads:
            receiver = Receiver(
                self._broker,
                threads,
                max_async_tasks=concurrency,
                max_tasks_to_execute=jobs.count,
                run_startup=False,
            )
            await receiver.listen(asyncio.Event())  # returns with the last acknowledgement

    async def count_jobs(self) -> int:
        (group,) = await self._redis.xinfo_groups(self._broker.queue_name)
        return int(group["pending"] + group["lag"])
