"""Counters of the front end: requests, errors, and the lag of its event loop.

Most of this code runs for each request, so it does as little as possible.
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from time import perf_counter
from typing import get_args

from ritornello_api.schemas import requests
from ritornello_api.schemas.problems import STATUSES
from ritornello_cluster.histogram import Histogram
from ritornello_cluster.metrics import REQUEST_BUCKETS_S

LAG_PERIOD_S = 0.1
LAG_BUCKETS_S = (0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)

OTHER = "other"
REQUESTS: tuple[type, ...] = (*get_args(requests.WebSocketRequest), requests.InvalidRequest)

# Timing a request takes 1 us, which is too much if thousands arrive in large frames. So while more
# than TIMED_MAX requests are in flight over a connection, only one in TIMED_ONE_IN is timed, and
# counts TIMED_ONE_IN times. The number is prime, so that patterns of a client do not distort it.
TIMED_MAX = 4
TIMED_ONE_IN = 61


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


def _histograms() -> dict[type, Histogram]:
    return {kind: Histogram(REQUEST_BUCKETS_S) for kind in REQUESTS}


@dataclass(slots=True)
class WebSocketMeters:
    """Counts for all WebSockets of a node, since its start."""

    requests: dict[type, int] = field(default_factory=lambda: dict.fromkeys(REQUESTS, 0))
    seconds: dict[type, Histogram] = field(default_factory=_histograms)  # durations of requests
    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0  # size of payloads; counts characters, not bytes, for JSON
    bytes_out: int = 0
    pushed: int = 0  # sessions
    opened: int = 0  # connections
    closed: dict[int, int] = field(default_factory=dict)  # connections, by closing code

    @property
    def open(self) -> int:
        """Number of open connections."""
        return self.opened - sum(self.closed.values())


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
