"""Limits the time that a worker needs to stop.

A worker cannot stop by itself while a step blocks its event loop, and Python does not exit while a
thread runs or a task ignores its cancellation. If the platform then kills the process, its runs
wait until their leases end. So another thread does what is needed:

    at the signal                 no more runs come, and those that have not begun are returned
    `close_s` after the grace     all runs are returned
    at most `close_s` after that  the process exits

If that thread hangs too, for example because nobody reads the output, a timer ends the process.
"""

import faulthandler
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

from ritornello.errors import RitornelloError
from ritornello.sessions.session_base import TOLD_TO_STOP
from ritornello.transport.core import Intake
from ritornello.workers.base import AnyWorker

_SPARE_S = 1.0
_TIMER_MAX_S = 1e6  # `faulthandler` refuses huge timeouts


class ShutdownDeadline:
    """Returns the runs of a worker that does not stop in time."""

    def __init__(self, close_s: float, leave: Callable[[], object]) -> None:
        """`leave` must end the process."""
        self.worker: AnyWorker | None = None
        self.returned = 0  # number of runs that the worker did not return itself
        self._close_s = close_s
        self._leave = leave
        self._ends_s: SimpleQueue[float] = SimpleQueue()  # signal handlers can use this queue
        threading.Thread(target=self._watch, name="ritornello-overtime", daemon=True).start()

    def stop_within(self, grace_s: float) -> None:
        """Begin the grace period, or shorten it. For signal handlers."""
        if self.worker is not None:
            self.worker._is_stopping = True  # set here, because the event loop may be blocked
        self._ends_s.put(time.monotonic() + grace_s + self._close_s)

    @property
    def _intakes(self) -> list[Intake]:
        return [] if self.worker is None else self.worker._intakes

    def _watch(self) -> None:
        end_s = self._ends_s.get()
        # Set the timer now: on a busy machine, the time may be over before the loop below begins.
        self._exit_after(max(end_s - time.monotonic(), 0) + self._close_s + _SPARE_S)

        for intake in self._intakes:
            with suppress(RitornelloError):  # the client is closed
                intake.end()
                intake.give_back_unused()

        # Wait for the deadline, which another signal can bring forward.
        while (left_s := end_s - time.monotonic()) > 0:
            self._exit_after(left_s + self._close_s + _SPARE_S)
            with suppress(Empty):
                end_s = min(end_s, self._ends_s.get(timeout=min(left_s, threading.TIMEOUT_MAX)))

        try:
            self._return_runs()
        finally:
            self._leave()

    def _exit_after(self, seconds: float) -> None:
        """Exit with status 1. This needs no lock, and works while Python shuts down."""
        if seconds < _TIMER_MAX_S:
            with suppress(OSError, RuntimeError):  # no descriptor or thread is left
                nowhere = os.open(os.devnull, os.O_WRONLY)
                faulthandler.dump_traceback_later(seconds, exit=True, file=nowhere)

    def _return_runs(self) -> None:
        intakes = self._intakes
        end_s = time.monotonic() + self._close_s
        with suppress(RitornelloError, TimeoutError):
            for intake in intakes:
                self.returned += intake.give_back_all(TOLD_TO_STOP).result(end_s - time.monotonic())
            for closing in [intake.close(self._close_s) for intake in intakes]:
                closing.result(end_s - time.monotonic())
