"""The CPU time of the tests, and its budget.

Times are scaled, so that machines compare: a fixed loop is timed beside the tests. On a machine
that needs twice as long for that loop, a second counts half.
"""

import ast
import copy
import threading
import time
from collections.abc import Mapping
from statistics import mean
from typing import Self

# Scaled seconds for `make test`, with the Python of CI. If the quick tests outgrow it, make them
# cheaper or move some to the next tier. Never raise it.
BUDGET_S = 120
EXCESS_MAX = 0.25

# On a quiet core of a Xeon with 2.0 GHz. For a new Python, scale it by the loop's time in both.
_LOOP_S = 0.0105
_SOURCE = "if order.total > 7: ship(order, [one.name for one in order.items], note='fast')\n" * 10
_PAUSE_S = 1.0
_FILES = 10


def _time_the_loop() -> float:
    """Make and copy many objects. A tight loop would feel a busy neighbour more than tests do."""
    begun_s = time.thread_time()
    for _ in range(5):
        copy.deepcopy(ast.parse(_SOURCE))
    return time.thread_time() - begun_s


class Scale:
    """Times the loop again and again during a `with` block, because a machine's speed changes."""

    def __init__(self) -> None:
        self._times_s = [_time_the_loop()]
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._repeat)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _repeat(self) -> None:
        while not self._is_over.wait(_PAUSE_S):
            self._times_s.append(_time_the_loop())

    @property
    def factor(self) -> float:
        return _LOOP_S / mean(self._times_s)


def costliest(cpu_s: Mapping[str, float], factor: float) -> list[str]:
    """A line for each of the files that cost most."""
    files = sorted(cpu_s, key=cpu_s.get, reverse=True)[:_FILES]
    return [f"{cpu_s[one] * factor:8.1f} s  {one}" for one in files]
