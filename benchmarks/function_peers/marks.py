"""Functions write a mark when they are done: their number or their result, and the time.

A mark is appended to a file. Appending takes a microsecond, and costs the same for each system.
"""

import os
import struct
import time

VARIABLE = "FUNCTION_MARKS"  # environment variable with the path of the file

# A function that waits for a message writes these marks too, and again in each replay.
ENTERED = -1
WAITS = -2

_MARK = struct.Struct("=qdd")
_file = os.open(os.environ[VARIABLE], os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)


def leave(number: int, begun_s: float = 0.0) -> None:
    """Write the mark of a function. With `begun_s`, the function counts for `open_s`."""
    os.write(_file, _MARK.pack(number, time.monotonic(), begun_s))


def count() -> int:
    """The number of marks."""
    return os.fstat(_file).st_size // _MARK.size


def read(since: int) -> list[tuple[int, float]]:
    """All marks except the first `since`, as (number, time)."""
    return [(number, time_s) for number, time_s, _ in _read(since)]


def open_s(since: int) -> float:
    """The total time for which the functions of these marks were in progress."""
    return sum(time_s - begun_s for _, time_s, begun_s in _read(since) if begun_s)


def _read(since: int) -> list[tuple[int, float, float]]:
    found = os.pread(_file, (count() - since) * _MARK.size, since * _MARK.size)
    return list(_MARK.iter_unpack(found))
