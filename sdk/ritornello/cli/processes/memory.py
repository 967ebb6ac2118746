"""Returns free memory to the system after runs have failed.

The variables of a failed step live until its failure is recorded, so those of many runs add up.
glibc would keep that memory for the process, although Python has freed it.
"""

import sys
import threading
import time
from contextlib import suppress

_PAUSE_S = 2.0


class Memory:
    """Calls `malloc_trim` in a thread, at most once in `_PAUSE_S`."""

    def __init__(self) -> None:
        self._is_wanted = threading.Event()
        if sys.platform == "linux":
            threading.Thread(target=self._trim, name="ritornello-memory", daemon=True).start()

    def release_soon(self) -> None:
        """Return the free memory to the system, after a short pause."""
        self._is_wanted.set()

    def _trim(self) -> None:
        self._is_wanted.wait()
        with suppress(ImportError, OSError, AttributeError):  # other C libraries lack the function
            import ctypes  # noqa: PLC0415 - some builds of Python lack it

            trim = ctypes.CDLL(None).malloc_trim
            while self._is_wanted.wait():
                self._is_wanted.clear()
                time.sleep(_PAUSE_S)
                trim(ctypes.c_size_t(0))
