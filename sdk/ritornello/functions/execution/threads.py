"""Activations of functions without an event loop. All coroutines block the thread."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

from ritornello.errors import RitornelloError
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.waits import Stop, Wait
from ritornello.functions.definition import Definition
from ritornello.functions.execution.activation import Activation, Task, current, exit_error, within
from ritornello.functions.world.interface import World

_IDLE_MAX_S = 60.0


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

    def __init__(self, world: World, definition: Definition, journal: Journal) -> None:
        super().__init__(world, definition, journal)
        self._thread = threading.get_ident()

    async def _call(self, function: Callable[[], Any]) -> Any:  # noqa: ANN401 - of any function
        return function()

    async def _run(self, function: Callable[[], Any]) -> BaseException | None:
        raised: BaseException | None = None
        _busy.add(self)
        try:
            with within(Task(self)):
                self.answer = await self._call(function)
        except SystemExit as error:
            raised = exit_error(error)
            raised.__cause__ = error
        except _Left:
            pass
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # noqa: BLE001 - of any function
            raised = error
        finally:
            _busy.discard(self)
        if self.is_blank:
            return raised
        self._close(raised)
        self._known_ms = 0
        while type(decision := self._decide()) is not Stop:
            await self._perform(decision)
        return raised

    def check_caller(self) -> None:
        if threading.get_ident() != self._thread:
            raise RuntimeError(_ONLY_ITS_OWN)

    def leave(self) -> NoReturn:
        raise _Left

    def refresh(self) -> None:
        if self.world.has_mail:
            with suppress(StopIteration, RitornelloError):  # it blocks, so one `send` ends it
                self._read().send(None)

    def _report_slow(self, step: Wait) -> None:
        with suppress(StopIteration):
            self._record_slow(step).send(None)

    async def _idle(self, seconds: float | None) -> None:
        await self.world.pause(_IDLE_MAX_S if seconds is None else seconds)

    async def _pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - it blocks
