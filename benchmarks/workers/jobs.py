"""The numbered jobs of a burst, and the record of what a worker did with them."""

import asyncio
import time
from collections import Counter

from benchmarks.peers.peer import DATA
from benchmarks.programs import SystemFailed


class Jobs:
    """Create it in the event loop. A worker may call `handle` and `acknowledge` in any thread."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.payloads = [(b"%d" % number).ljust(len(DATA), b"x") for number in range(count)]
        self.calls: list[tuple[float, bytes]] = []  # the time and payload of each handler call
        self.acknowledged_s: list[float] = []
        self._loop = asyncio.get_running_loop()
        self._awaited_count = count
        self._progress = asyncio.Event()

    @property
    def remaining(self) -> int:
        return self.count - len(self.acknowledged_s)

    def handle(self, payload: bytes) -> None:
        """The handler of every system."""
        self.calls.append((time.perf_counter(), payload))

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

    def check(self) -> None:
        """Raise `SystemFailed` unless the handler got each payload exactly once."""
        expected = Counter(self.payloads)
        handled = Counter(payload for _, payload in self.calls)
        if handled != expected:
            raise SystemFailed(
                f"of {self.count} jobs, {(expected - handled).total()} were not handled, "
                f"and {(handled - expected).total()} were repeated or damaged"
            )
