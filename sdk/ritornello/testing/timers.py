"""Keeps the timers of event loops working while a test freezes time.

freezegun replaces `time.monotonic`, which asyncio's loops read. Their timers would never fire, in
the test and in the threads of servers and clients. uvloop has a clock of its own.
"""

import asyncio
import threading
from typing import Any

from ritornello.common.clock import awake_s

_lock = threading.Lock()
_servers: set[object] = set()  # the servers that are running
_LOOP: Any = asyncio.SelectorEventLoop


def _real_s(_loop: object) -> float:
    # This must be the same clock as `time.monotonic`, or pending timers would jump.
    return awake_s()


def keep_real(server: object) -> None:
    """Give asyncio's loops the real clock, until each server has called `release`."""
    with _lock:
        _servers.add(server)
        _LOOP.time = _real_s


def release(server: object) -> None:
    """Undo `keep_real`. Does no harm if it is called twice."""
    with _lock:
        _servers.discard(server)
        if not _servers and _LOOP.time is _real_s:
            del _LOOP.time
