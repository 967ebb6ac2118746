"""Counters of the front end: requests, errors, and the lag of its event loop.

Most of this code runs for each request, so it does as little as possible.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from time import perf_counter

from ritornello_api.words.problems import STATUSES
from ritornello_cluster.histogram import Histogram, HistogramValues
from ritornello_cluster.meters import REQUEST_BUCKETS_S

LAG_PERIOD_S = 0.1
LAG_BUCKETS_S = (0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)

OTHER = "other"
_NO_ROUTE = "none"


@dataclass(slots=True)
class _Route:
    """The requests of one route."""

    method: str
    path: str
    statuses: dict[int, int] = field(default_factory=dict)
    seconds: Histogram = field(default_factory=lambda: Histogram(REQUEST_BUCKETS_S))


class HttpMeter:
    """Counts requests over HTTP, by route."""

    def __init__(self, routes: Iterable[tuple[str, str]]) -> None:
        """`routes` are methods and paths; `observe` gets their positions in this order."""
        # The last element, at index -1, counts requests that matched no route.
        self._routes = [_Route(*one) for one in (*routes, (_NO_ROUTE, _NO_ROUTE))]

    def observe(self, route: int, status: int, seconds: float) -> None:
        """Count an answered request; `route` is -1 if no route matched. Takes less than 0.5 us."""
        one = self._routes[route]
        one.seconds.observe(seconds)
        one.statuses[status] = one.statuses.get(status, 0) + 1

    def requests(self) -> dict[tuple[str, ...], int]:
        """Number of requests by route, method and status."""
        return {
            (one.path, one.method, str(status)): count
            for one in self._routes
            for status, count in sorted(one.statuses.items())
        }

    def durations(self) -> dict[tuple[str, ...], HistogramValues]:
        """Durations by route and method, for routes that had requests."""
        return {
            (one.path, one.method): one.seconds.values() for one in self._routes if one.statuses
        }


class RefusalMeter:
    """Counts the errors that were sent to clients, by code."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys((*STATUSES, OTHER), 0)

    def count(self, code: str) -> None:
        """Count an error."""
        self.counts[code if code in self.counts else OTHER] += 1


class LoopLag:
    """Measures the lag of the event loop: how late a repeated timer fires."""

    def __init__(self, period_s: float = LAG_PERIOD_S) -> None:
        self.late_s = Histogram(LAG_BUCKETS_S)
        self._period_s = period_s
        self._due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start on the running loop."""
        if self._timer is None:
            self._arm(asyncio.get_running_loop())

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm(self, loop: asyncio.AbstractEventLoop) -> None:
        self._due_s = perf_counter() + self._period_s  # more precise than the clock of some loops
        self._timer = loop.call_later(self._period_s, self._ring, loop)

    def _ring(self, loop: asyncio.AbstractEventLoop) -> None:
        self.late_s.observe(max(perf_counter() - self._due_s, 0.0))
        self._arm(loop)
