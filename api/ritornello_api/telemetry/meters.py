"""Counters of the front end: requests, errors, and the lag of its event loop.

Most of this code runs for each request, so it does as little as possible.
"""

import asyncio
from collections import defaultdict
from time import perf_counter

from ritornello_api.words.problems import STATUSES
from ritornello_cluster.histogram import Histogram
from ritornello_cluster.meters import REQUEST_BUCKETS_S

LAG_PERIOD_S = 0.1
LAG_BUCKETS_S = (0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)

OTHER = "other"


class HttpMeter:
    """Counts requests over HTTP."""

    def __init__(self) -> None:
        self.requests: dict[tuple[str, str, int], int] = defaultdict(int)  # by route and status
        self.seconds: dict[tuple[str, str], Histogram] = defaultdict(
            lambda: Histogram(REQUEST_BUCKETS_S)
        )

    def observe(self, path: str, method: str, status: int, seconds: float) -> None:
        """Count an answered request. Path and method are those of its route, so they are few."""
        self.requests[path, method, status] += 1
        self.seconds[path, method].observe(seconds)


class RefusalMeter:
    """Counts the errors that were sent to clients, by code."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys((*STATUSES, OTHER), 0)

    def count(self, code: str) -> None:
        self.counts[code if code in self.counts else OTHER] += 1


class LoopLag:
    """Measures the lag of the event loop: how late a repeated timer fires."""

    def __init__(self, period_s: float = LAG_PERIOD_S) -> None:
        self.late_s = Histogram(LAG_BUCKETS_S)
        self._period_s = period_s
        self._due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start on the running loop. Call it only once."""
        self._due_s = perf_counter() + self._period_s  # more precise than the clock of some loops
        self._timer = asyncio.get_running_loop().call_later(self._period_s, self._ring)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _ring(self) -> None:
        self.late_s.observe(max(perf_counter() - self._due_s, 0.0))
        self.start()
