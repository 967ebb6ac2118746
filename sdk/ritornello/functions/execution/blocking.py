"""Activations of functions without an event loop. All coroutines block the thread."""

import time
from collections.abc import Callable
from contextlib import suppress
from inspect import iscoroutine
from typing import Any, NoReturn

from ritornello.errors import RitornelloError
from ritornello.functions.core.waits import Stop, Wait
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import Left, Task, within
from ritornello.functions.execution.own_thread import blocking
from ritornello.sessions.bridge import running_loop
from ritornello.verdicts import Park
from ritornello.workers.tracebacks import exit_error

_IDLE_MAX_S = 60.0
_LEFT_MAX = 1_000


class ThreadActivation(Activation):
    """Executes a `def` function in the current thread. Each operation drives the run itself."""

    _left = 0  # how often `leave` has raised

    async def _call(self, function: Callable[[], Any]) -> Any:  # noqa: ANN401 - any result
        return function()  # the coroutine turns a `StopIteration` into a RuntimeError

    async def _run(self, function: Callable[[], Any]) -> BaseException | None:
        raised: BaseException | None = None
        blocking.add(self)
        try:
            with within(Task(self)):
                self.answer = await self._call(function)
        except SystemExit as error:
            raised = exit_error(error)
            raised.__cause__ = error
        except Left:
            pass
        except KeyboardInterrupt, GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - a function may raise anything
            raised = error
        finally:
            blocking.discard(self)

        if self._calls:
            verdict = self._wrong_style()
            if verdict and self.scheduler.end is None:
                raised = verdict
        if self.is_blank:
            return raised

        # The function has ended, but its last events may still have to be written.
        self.scheduler.close(has_failed=isinstance(raised, Exception))
        self._known_ms = 0
        while type(decision := self._decide()) is not Stop:
            await self._perform(decision)
        return raised

    def pass_on(self, args: tuple[Any, ...]) -> None:
        # A step may await a call, as in `app.step(asyncio.run, pack(order))`. A replay does not.
        if self._calls and any(map(iscoroutine, args)):
            self._calls.clear()

    def is_alone(self) -> bool:
        if self._calls:
            self._check_calls()
        return self.anew is None

    def ask(self, wait: Wait) -> None:
        if self._calls:
            self._check_calls()
        super().ask(wait)

    def _check_calls(self) -> None:
        # Within `asyncio.run`, the function can still await its calls.
        if running_loop() is None:
            verdict = self._wrong_style()
            if verdict:
                self.park(verdict.reason)

    def _wrong_style(self) -> Park | None:
        """The verdict if the function has made a call that needs `await`."""
        if (name := self._close_unawaited()) is None:
            return None

        owner, has_method, method = name.rpartition(".")
        cure = f"write `{owner}.sync.{method}(...)`" if has_method else f"use `{name}.sync.start`"
        if owner == "run":
            cure = "get the run through `.sync` of its function"
        return Park(
            f"{self.definition.name} is a `def`, so it cannot await {name}(...), and the call had "
            f"no effect: {cure}"
        )

    def leave(self) -> NoReturn:
        self._left += 1
        if self._left > _LEFT_MAX:  # a loop catches everything, and must not slow down other runs
            time.sleep(1)
        raise Left

    def refresh(self) -> None:
        if self.run_backend.has_mail:
            # Without an event loop the coroutine blocks, so one `send` runs it to its end.
            with suppress(StopIteration, RitornelloError):
                self._read().send(None)

    def _report_slow(self, step: Wait) -> None:
        with suppress(StopIteration):
            self._record_slow(step).send(None)

    async def _idle(self, seconds: float | None) -> None:
        await self.run_backend.pause(_IDLE_MAX_S if seconds is None else seconds)

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - there is no event loop to block
