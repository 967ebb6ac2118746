"""The clock for leases, which runs during a suspend, and the one for timeouts, which does not.

The cluster's time runs during a suspend too. Timers of event loops differ: they stand still
during a suspend on Linux, and with asyncio's loop on macOS. With uvloop on macOS, and on Windows,
they go on.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

SUSPEND_S = 0.5  # a shorter suspend is ignored
WAS_SUSPENDED = "its machine was suspended"
# If reading the clocks takes this long, the thread was interrupted, and reads them again.
_READ_S = 0.01

if sys.platform == "win32":
    import ctypes

    def _unbiased_s() -> float:
        ticks = ctypes.c_ulonglong()
        ctypes.windll.kernel32.QueryUnbiasedInterruptTime(ctypes.byref(ticks))
        return ticks.value / 1e7

    now_s = time.monotonic
    awake_s = _unbiased_s if hasattr(ctypes, "windll") else now_s

else:

    def _clock(name: str) -> Callable[[], float]:
        with suppress(AttributeError, OSError):  # this system or kernel lacks that clock
            number = getattr(time, name)
            time.clock_gettime(number)
            return lambda: time.clock_gettime(number)
        return time.monotonic

    now_s = _clock("CLOCK_MONOTONIC_RAW" if sys.platform == "darwin" else "CLOCK_BOOTTIME")
    awake_s = _clock("CLOCK_UPTIME_RAW" if sys.platform == "darwin" else "CLOCK_MONOTONIC")


def suspended_s() -> float:
    """How long the machine was suspended so far. Only differences have a meaning."""
    while True:
        before_s = awake_s()
        with_suspends_s = now_s()
        if awake_s() - before_s < _READ_S:
            return with_suspends_s - before_s


@asynccontextmanager
async def awake_timeout(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but a suspend does not count, whatever the event loop."""
    loop = asyncio.get_running_loop()
    end_s = awake_s() + seconds
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if (left_s := end_s - awake_s()) > 0:
            timer = loop.call_later(left_s, check)
        else:
            timeout.reschedule(0)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(seconds, check)
        try:
            yield
        finally:
            timer.cancel()
