"""A consumer group of Redis Streams, with redis-py and hiredis.

A worker needs one round trip for each batch: a pipeline acknowledges and deletes the batch, reads
the next one, and waits for a replica.
"""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis
import redis.asyncio

from benchmarks.workers.jobs import Jobs, Settings, handle_fetched
from ritornello_api.dev import HOST

_STREAM = "jobs"
_GROUP = "all"
_NEW_ENTRIES = (_GROUP, "worker", {_STREAM: ">"})

Batch = dict[bytes, bytes]  # payloads by id


def _parse_batch(streams: list[Any]) -> Batch:
    return {id: fields[b"data"] for _, entries in streams for id, fields in entries}


def _finish_and_read(client: Any, batch: Batch, count: int) -> Any:  # noqa: ANN401 - sync or async
    pipeline = client.pipeline(transaction=False)
    pipeline.xack(_STREAM, _GROUP, *batch)
    pipeline.xdel(_STREAM, *batch)
    pipeline.xreadgroup(*_NEW_ENTRIES, count=count)
    pipeline.wait(1, 0)
    return pipeline.execute()


class Client:
    async def connect(self, port: int) -> None:
        self._client = redis.asyncio.Redis(host=HOST, port=port)
        self._sync_client = redis.Redis(host=HOST, port=port)
        if not await self._client.exists(_STREAM):  # the other loop may have created it
            await self._client.xgroup_create(_STREAM, _GROUP, mkstream=True)

    async def create(self, payload: bytes) -> None:
        await self.fill([payload])

    async def fill(self, payloads: list[bytes]) -> None:
        pipeline = self._client.pipeline(transaction=False)
        for payload in payloads:
            pipeline.xadd(_STREAM, {"data": payload})
        pipeline.wait(1, 0)
        await pipeline.execute()

    def window(self, settings: Settings) -> int:
        return settings.batch or settings.prefetch

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        count = settings.fetch_size
        streams = None
        while jobs.remaining > 0:
            if not streams:
                streams = await self._client.xreadgroup(*_NEW_ENTRIES, count=count, block=0)
            batch = _parse_batch(streams)
            await handle_fetched(jobs.handle_async, batch.values(), settings)
            acknowledged, _, streams, _ = await _finish_and_read(self._client, batch, count)
            jobs.acknowledge(acknowledged)

    def work_in_threads(self, jobs: Jobs, settings: Settings) -> None:
        count = settings.fetch_size
        client = self._sync_client
        streams = None
        with ThreadPoolExecutor(settings.concurrency) as threads:
            while jobs.remaining > 0:
                if not streams:
                    streams = client.xreadgroup(*_NEW_ENTRIES, count=count, block=0)
                batch = _parse_batch(streams)
                if count == 1:  # such a worker needs no second thread
                    jobs.handle(*batch.values())
                else:
                    list(threads.map(jobs.handle, batch.values()))
                acknowledged, _, streams, _ = _finish_and_read(client, batch, count)
                jobs.acknowledge(acknowledged)

    async def count_jobs(self) -> int:
        return int(await self._client.xlen(_STREAM))
