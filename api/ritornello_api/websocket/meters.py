"""Counters for all WebSockets of a node since its start, as plain numbers for the metrics."""

from dataclasses import dataclass, field
from typing import get_args

from ritornello_api.websocket.frames import InvalidRequest
from ritornello_api.words import requests as ask
from ritornello_cluster.histogram import Histogram
from ritornello_cluster.meters import REQUEST_BUCKETS_S

REQUESTS: tuple[type, ...] = (*get_args(ask.WebSocketRequest), InvalidRequest)


# Timing a request takes 1 us, which is too much if thousands arrive in large frames. So while more
# than TIMED_MAX requests are in flight over a connection, only one in TIMED_ONE_IN is timed, and
# counts TIMED_ONE_IN times. The number is prime, so that patterns of a client do not distort it.
TIMED_MAX = 4
TIMED_ONE_IN = 61


def _histograms() -> dict[type, Histogram]:
    return {kind: Histogram(REQUEST_BUCKETS_S) for kind in REQUESTS}


@dataclass(slots=True)
class WebSocketMeters:
    """The counters; all connections of a node share them."""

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
