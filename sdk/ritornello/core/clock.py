"""The clock for leases and deadlines. It also runs while the machine is suspended.

On Linux and macOS, `time.monotonic` stands still then, while leases expire in the cluster. Timers
of an event loop follow `time.monotonic`, so they fire late after a suspend.
"""

import sys
import time
from collections.abc import Callable
from contextlib import suppress


def _choose() -> Callable[[], float]:
    if sys.platform != "win32":  # there, `time.monotonic` includes the time of a suspend
        name = "CLOCK_MONOTONIC_RAW" if sys.platform == "darwin" else "CLOCK_BOOTTIME"
        with suppress(AttributeError, OSError):  # this system or kernel lacks that clock
            number = getattr(time, name)
            time.clock_gettime(number)
            return lambda: time.clock_gettime(number)
    return time.monotonic


now_s = _choose()
