"""A pull consumer of JetStream, with nats-py. `benchmarks.peers.nats` creates its stream."""

import asyncio

import nats
from nats.aio.msg import Msg

from benchmarks.workers.jobs import Jobs, Settings, handle_fetched
from ritornello_api.dev import HOST

_TIMEOUT_S = 30.0


class Client:
    async def connect(self, port: int) -> None:
        connection = await nats.connect(f"nats://{HOST}:{port}")
        self._jetstream = connection.jetstream(timeout=_TIMEOUT_S)
        self._consumer = await self._jetstream.pull_subscribe_bind("all", stream="work")

    async def create(self, payload: bytes) -> None:
        await self._jetstream.publish("work.new", payload)

    async def fill(self, payloads: list[bytes]) -> None:
        await asyncio.gather(*map(self.create, payloads))

    def window(self, settings: Settings) -> int:
        return settings.batch or settings.prefetch

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        async def handle(message: Msg) -> None:
            await jobs.handle_async(message.data)
            if jobs.remaining > 1:
                await message.ack()
            else:  # the clock must run until the server has caught up
                await message.ack_sync(_TIMEOUT_S)
            jobs.acknowledge()

        while jobs.remaining > 0:
            # A larger batch than the backlog would wait for its timeout.
            batch = await self._consumer.fetch(min(settings.fetch_size, jobs.remaining), _TIMEOUT_S)
            await handle_fetched(handle, batch, settings)

    async def count_jobs(self) -> int:
        return int((await self._jetstream.stream_info("work")).state.messages)
