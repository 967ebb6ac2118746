"""Dramatiq's Redis broker, with its default middleware, which stores no results.

A worker acknowledges each message after its actor, and waits for the primary's fsync, but for no
replica. It reads two messages ahead for each thread, and pauses for some milliseconds when it holds
that many. Its async actors also occupy a thread each, so plain ones run in all loads.
"""

import asyncio
import threading

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from benchmarks.workers.jobs import Jobs, Settings
from ritornello_api.dev import HOST

# The longest pause of an idle thread. With the default, each burst would need a second to stop.
_IDLE_MS = 100


class _Counter(dramatiq.Middleware):  # type: ignore[misc]
    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self.finished = threading.Event()

    def after_ack(self, _broker: object, _message: object) -> None:
        self._jobs.acknowledge()
        if self._jobs.remaining <= 0:
            self.finished.set()


class Client:
    _jobs: Jobs

    async def connect(self, port: int) -> None:
        def handle(payload: str) -> None:
            self._jobs.handle(payload.encode())

        self._broker = RedisBroker(host=HOST, port=port)
        self._actor = dramatiq.actor(handle, broker=self._broker)
        self._broker.emit_after("process_boot")  # as the command `dramatiq` does

    async def fill(self, payloads: list[bytes]) -> None:
        for payload in payloads:
            self._actor.send(payload.decode())

    def window(self, settings: Settings) -> int:
        return 2 * settings.concurrency

    async def work(self, jobs: Jobs, settings: Settings) -> None:
        await asyncio.to_thread(self.work_in_threads, jobs, settings)

    def work_in_threads(self, jobs: Jobs, settings: Settings) -> None:
        self._jobs = jobs
        default_middleware = list(self._broker.middleware)
        counter = _Counter(jobs)
        self._broker.add_middleware(counter)

        threads = settings.concurrency
        worker = dramatiq.Worker(self._broker, worker_threads=threads, worker_timeout=_IDLE_MS)
        worker.start()
        counter.finished.wait()
        worker.stop()
        self._broker.middleware = default_middleware  # the worker has added its own, too

    async def count_jobs(self) -> int:
        return int(self._broker.do_qsize(self._actor.queue_name))
