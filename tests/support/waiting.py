"""Waits for something that has no event, with one limit for all tests.

A real time in a test is only an upper limit like this one. If a short time must not pass, freeze
the clock of the server.
"""

import asyncio
import time
from collections.abc import Callable

PATIENCE_S = 60.0  # generous, for busy machines
_POLL_S = 0.005


async def until(holds: Callable[[], object], timeout_s: float = PATIENCE_S) -> None:
    """Poll until `holds` returns something true."""
    async with asyncio.timeout(timeout_s):
        while not holds():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(_POLL_S)


def until_sync(holds: Callable[[], object]) -> None:
    """Like `until`, for tests without an event loop."""
    end_s = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > end_s:
            raise TimeoutError(f"still not true after {PATIENCE_S:.0f} s")
        time.sleep(2 * _POLL_S)
