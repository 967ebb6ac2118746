"""The numbered jobs of a burst, and the record of what a worker did with them."""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from random import Random
from typing import NamedTuple, TypeVar

from benchmarks.peers.peer import DATA
from benchmarks.programs import SystemFailed

T = TypeVar("T")


class Settings(NamedTuple):
    """How a worker runs a burst."""

    concurrency: int = 1
    prefetch: int = 0
    batch: int = 0
    has_result: bool = False

    @property
    def fetch_size(self) -> int:
        """The number of jobs that a hand-written loop fetches at once."""
        return self.batch or self.prefetch or self.concurrency


async def handle_fetched(
    handle: Callable[[T], Awaitable[None]], messages: Collection[T], settings: Settings
) -> None:
    """Handle what a hand-written loop has fetched, without exceeding its concurrency."""
    shared = iter(messages)

    async def handle_in_turn() -> None:
        for message in shared:
            await handle(message)

    if settings.batch:
        await handle_in_turn()
    elif settings.prefetch:
        await asyncio.gather(*(handle_in_turn() for _ in range(settings.concurrency)))
    else:
        await asyncio.gather(*map(handle, messages))


class Jobs:
    """Create it in the event loop. A worker may call `handle` and `acknowledge` in any thread."""

    def __init__(self, count: int, sleep_s: float = 0.0) -> None:
        self.count = count
        self.payloads = [(b"%d" % number).ljust(len(DATA), b"x") for number in range(count)]
        self.calls: list[tuple[float, bytes]] = []  # the time and payload of each handler call
        self.acknowledged_s: list[float] = []

        # The seed gives a job the same duration in every system.
        random = Random(0)
        self._sleeps_s = {payload: sleep_s * random.uniform(0.5, 1.5) for payload in self.payloads}
        self._is_sleeping = sleep_s > 0

        self._loop = asyncio.get_running_loop()
        self._awaited_count = count
        self._progress = asyncio.Event()
        self._all_handled = asyncio.Event()

    @property
    def remaining(self) -> int:
        return self.count - len(self.acknowledged_s)

    def handle(self, payload: bytes) -> None:
        """The handler of every system, for threads."""
        if self._is_sleeping:
            time.sleep(self._sleeps_s[payload])
        self._record(payload)

    async def handle_async(self, payload: bytes) -> None:
        """The handler of every system, for the event loop."""
        if self._is_sleeping:
            await asyncio.sleep(self._sleeps_s[payload])
        self._record(payload)

    def _record(self, payload: bytes) -> None:
        self.calls.append((time.perf_counter(), payload))
        if len(self.calls) >= self.count:
            self._loop.call_soon_threadsafe(self._all_handled.set)

    async def until_handled(self) -> None:
        await self._all_handled.wait()

    async def when_handled(self, stop: Callable[[], None]) -> None:
        await self.until_handled()
        stop()

    def acknowledge(self, count: int = 1) -> None:
        """Record that the worker has finished this number of jobs."""
        self.acknowledged_s.extend([time.perf_counter()] * count)
        if len(self.acknowledged_s) >= self._awaited_count:
            self._loop.call_soon_threadsafe(self._progress.set)

    async def until_acknowledged(self, count: int) -> None:
        """Wait until this number of jobs is finished. Only one task may wait."""
        self._awaited_count = count
        while len(self.acknowledged_s) < count:
            self._progress.clear()
            await self._progress.wait()

    def seconds_each(self, skipped: int) -> float:
        """The time per job. The first jobs are skipped, because they include the worker's start."""
        times_s = sorted(self.acknowledged_s)
        return (times_s[-1] - times_s[skipped - 1]) / (self.count - skipped)

    def seconds_each_between(self, first: int, last: int) -> float:
        """The time per job between two calls of the handler, given by their positions."""
        times_s = sorted(time_s for time_s, _ in self.calls)
        return (times_s[last] - times_s[first]) / (last - first)

    def check(self) -> None:
        """Raise `SystemFailed` unless the handler got each payload exactly once."""
        expected = Counter(self.payloads)
        handled = Counter(payload for _, payload in self.calls)
        if handled != expected:
            raise SystemFailed(
                f"of {self.count} jobs, {(expected - handled).total()} were not handled, "
                f"and {(handled - expected).total()} were repeated or damaged"
            )
