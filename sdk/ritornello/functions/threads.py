"""Activations of functions without an event loop. All coroutines block the thread."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

from ritornello.functions.activation import Activation
from ritornello.functions.asking import Branch, current, exit_error, within
from ritornello.functions.journal import Record
from ritornello.handlers import WorkerBase
from ritornello.held import HeldSession


class _Left(BaseException):
    """Interrupts a function. Not an `Exception`, so that the function does not catch it."""


_ONLY_ITS_OWN = (
    "a function can use steps, sleeps and messages only in its own thread: to do several things at "
    "a time, start other functions"
)
_ELSEWHERE = object()
_busy: set["ThreadActivation"] = set()  # activations that run in this process


def check_thread() -> None:
    """Raise RuntimeError in a thread started by a function: steps there are not recorded."""
    if _busy and current.get(_ELSEWHERE) is _ELSEWHERE:
        raise RuntimeError(_ONLY_ITS_OWN)


class ThreadActivation(Activation):
    """An activation of a `def`."""

    __slots__ = ("_thread",)

    def __init__(self, session: HeldSession, worker: WorkerBase[Any, Any]) -> None:
        super().__init__(session, worker)
        self._thread = threading.get_ident()

    async def run(self, function: Callable[[], Any]) -> Any:  # noqa: ANN401 - of any function
        _busy.add(self)
        with within(Branch(self)):
            try:
                return function()
            except SystemExit as error:
                raise exit_error(error) from error
            except _Left:
                if self.end is None:
                    raise
                return None
            finally:
                _busy.discard(self)

    async def finish(self) -> None:
        """Return at once: the only thread has finished."""

    def count(self, branch: Branch) -> int:
        if threading.get_ident() != self._thread:
            raise RuntimeError(_ONLY_ITS_OWN)
        return super().count(branch)

    def report_slow(self, step: Record) -> None:
        with suppress(StopIteration):  # the coroutine blocks the thread, so one `send` ends it
            self.record_slow(step).send(None)

    def leave(self) -> NoReturn:
        raise _Left

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - it blocks

    async def wait_until_idle(self, seconds: float | None) -> bool:  # noqa: ARG002 - nothing is in progress
        return True
