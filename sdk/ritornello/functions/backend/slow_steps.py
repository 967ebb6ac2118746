"""Reports slow steps to the cluster, so that people can see what a run is doing.

A step is recorded only when it is done. Without these reports, a worker would seem idle during a
long step. One thread watches the steps of all runs in this process.
"""

import os
import sys
import threading
import time
from collections.abc import Callable

from ritornello.functions.core.waits import Wait
from ritornello.runs.records import SLOW_MS

SLOW_S = SLOW_MS / 1000
_POLL_S = 1.0


class SlowSteps:
    """The steps in progress."""

    def __init__(self) -> None:
        self._since_s: dict[Wait, tuple[float, Callable[[Wait], None]]] = {}
        self._is_watching = False
        if sys.platform != "win32":
            os.register_at_fork(after_in_child=self._on_fork)

    def _on_fork(self) -> None:
        self._is_watching = False  # the thread stays in the parent

    def begin(self, step: Wait, if_slow: Callable[[Wait], None]) -> None:
        self._since_s[step] = time.monotonic(), if_slow
        if not self._is_watching:
            self._is_watching = True
            threading.Thread(target=self._watch, name="ritornello-steps", daemon=True).start()

    def end(self, step: Wait) -> None:
        self._since_s.pop(step, None)

    def _watch(self) -> None:
        while True:
            time.sleep(_POLL_S)
            now_s = time.monotonic()
            for step, (since_s, if_slow) in self._since_s.copy().items():
                if now_s - since_s >= SLOW_S:
                    self.end(step)
                    if_slow(step)


slow_steps = SlowSteps()
