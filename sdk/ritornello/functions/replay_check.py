"""Replays open runs with the current code, without doing any step.

The function gets the results that its run has recorded. The replay ends with the first new
operation: from there on, the run continues with this code.

The code between the steps is executed in the main thread, so that a signal can interrupt code that
hangs.
"""

import asyncio
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NoReturn
from weakref import WeakSet

from ritornello.errors import SealBroken, SecretMissing
from ritornello.functions.attempts.attempt import Activate, NoTask, function_of
from ritornello.functions.backend.interface import Interrupted, RunBackend
from ritornello.functions.core.journal import Diverged
from ritornello.functions.core.reports import Report
from ritornello.functions.core.waits import Asleep, Pace, Wait
from ritornello.functions.definition import Definition
from ritornello.functions.event_loop.tasks import TaskActivation
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.blocking import ThreadActivation
from ritornello.functions.execution.context import current
from ritornello.functions.execution.effects import watch_databases, watch_sends
from ritornello.functions.values.stored_errors import summary_of
from ritornello.models import SessionView
from ritornello.sessions.bridge import run
from ritornello.values.encoding import encode
from ritornello.verdicts import Store

_LIMIT_S = 3.0  # time limit for the code between the steps of a run
# Interval of the signals after the first one. When a signal has interrupted one function, the next
# function may block the event loop.
_AGAIN_S = 0.1
_SLOW_MAX = 3  # after this many slow runs in a row, other slow runs are skipped


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a run cannot, or perhaps cannot, continue with the current code."""

    why: str
    is_certain: bool = False


_SLOW = Obstacle(f"the code between its steps took longer than {_LIMIT_S:g} s")
_UNTRIED = Obstacle(
    f"not tried, because {_SLOW_MAX} runs before it took longer than {_LIMIT_S:g} s"
)
_UNREACHED = Obstacle("a new step with a name comes before operations that are recorded")
_GOES_ON = Store(0, "the function begins a new operation")


class Checker:
    """Checks runs of one function. Use this class in the main thread, because it needs signals."""

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        self._slow = 0  # slow runs in a row
        self._interrupted: WeakSet[Activation] = WeakSet()
        if definition.access.backend.has_guard:
            watch_databases()
            watch_sends()

    def check(self, runs: Sequence[SessionView]) -> list[Obstacle | None]:
        """Return for each run why it cannot continue, or None if it can."""
        if not runs:  # all have ended since they were listed
            return []
        if not self._definition.is_async:
            return [self._check_alone(view) for view in runs]
        # Each function may sleep up to a second, so they run concurrently to save time. If one
        # function blocks the event loop, the others time out, too. So all slow functions are
        # checked again, one by one.
        obstacles = self._check_together(runs)
        return [
            self._check_alone(view) if obstacle is _SLOW else obstacle
            for view, obstacle in zip(runs, obstacles, strict=True)
        ]

    def _check_alone(self, view: SessionView) -> Obstacle | None:
        if self._slow == _SLOW_MAX:
            return _UNTRIED
        if self._definition.is_async:
            (obstacle,) = self._check_together([view])
        else:
            with _alarm(self._interrupt):
                obstacle = run(self._replay(view, ThreadActivation))
        self._slow = self._slow + 1 if obstacle is _SLOW else 0
        return obstacle

    def _check_together(self, runs: Sequence[SessionView]) -> list[Obstacle | None]:
        async def replay() -> list[Obstacle | None]:
            # Ignore errors of the functions and tasks that a check interrupts.
            asyncio.get_running_loop().set_exception_handler(lambda *_: None)
            tasks = [asyncio.ensure_future(self._replay(view, TaskActivation)) for view in runs]
            done, _ = await asyncio.wait(tasks, timeout=_LIMIT_S)
            return [task.result() if task in done else _SLOW for task in tasks]

        with _alarm(self._interrupt):
            return asyncio.run(replay())

    def _interrupt(self, activation: Activation) -> NoReturn:
        if activation.is_open:  # otherwise, the replay already has its result
            self._interrupted.add(activation)
        raise _Interrupted

    async def _replay(self, view: SessionView, activate: Activate) -> Obstacle | None:
        definition = self._definition
        try:
            run_backend = _Replay(view)
            journal = run_backend.read_journal(definition.access.backend.secrets)
            is_planned = journal.call.at is not None and not journal.has_begun
            if is_planned and definition.schedule is None:
                return None  # this code has no schedule, so it will not begin the run
            activation = activate(run_backend, definition, journal)
            function = await function_of(activation)
        except Exception as error:  # noqa: BLE001 - a store for large values may raise anything
            is_certain = isinstance(error, TypeError | NoTask | SealBroken | SecretMissing)
            return Obstacle(str(error), is_certain)

        end_s = time.monotonic() + _LIMIT_S

        def begin() -> Any:  # noqa: ANN401 - any result
            if time.monotonic() > end_s:  # another function has blocked the event loop
                self._interrupt(activation)
            return function()

        try:
            obstacle = _obstacle(activation, await activation.execute(begin))
        except* _Interrupted:  # a task group wraps it
            obstacle = _SLOW
        # An interrupted function skips operations or runs its cleanup, like changed code.
        if activation in self._interrupted:
            return _SLOW

        if obstacle is None and activation.warnings:
            return Obstacle("; ".join(activation.warnings.values()))
        if obstacle is not None and obstacle.is_certain and view.phase == "active":
            return Obstacle(f"it is running, and its worker may still finish it: {obstacle.why}")
        return obstacle


def _obstacle(activation: Activation, report: Report) -> Obstacle | None:
    definition = activation.definition
    end = activation.scheduler.end
    if isinstance(end, Store | Asleep):
        return _UNREACHED if activation.journal.unasked and end is _GOES_ON else None
    if end is not None:
        return Obstacle(end.what if isinstance(end, Diverged) else str(end), is_certain=True)
    if report.error is not None:
        return Obstacle(summary_of(report.error, "message"))

    # The function has returned. A worker would now store the result, so it must fit its type.
    if activation.journal.call.at is None and not report.is_cancelled and not report.restarts:
        try:
            encode(activation.answer, definition.result_type, f"{definition.name}: its result")
        except TypeError as error:
            return Obstacle(str(error), is_certain=True)
    return None


class _Interrupted(BaseException):
    """A function took too long. Not an `Exception`, so that the function does not catch it."""


@contextmanager
def _alarm(interrupt: Callable[[Activation], NoReturn]) -> Iterator[None]:
    """Interrupt functions that block this thread for too long. Windows cannot do that."""
    if sys.platform == "win32":
        yield
        return

    def on_alarm(*_: object) -> None:
        if (task := current.get()) is not None:  # do not interrupt the event loop itself
            interrupt(task.activation)

    before = signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, _LIMIT_S, _AGAIN_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


class _Replay(RunBackend):
    """A backend that ends the activation before anything is read or changed."""

    pace = Pace(lone_timer_ms=1_000, child_ms=0, lock_ms=0, outside_ms=0)
    is_check = True
    can_kill = True  # the run's workers may be able to kill a step

    def __init__(self, view: SessionView) -> None:
        super().__init__(view)
        # Never earlier than the run's last change. Otherwise, if this machine's clock is behind, a
        # sleep that has ended would seem to be in progress.
        self._behind_s = max(time.time(), view.updated_ms / 1000) - time.monotonic()

    @property
    def now_ms(self) -> int:
        return round(1000 * (self._behind_s + time.monotonic()))

    async def _interrupt(self, *_: object, **__: object) -> NoReturn:
        raise Interrupted(_GOES_ON)

    pause = read_messages = link = _interrupt
    append = replace = give = cancel_runs = cancel_jobs = _interrupt

    def step_begins(self, step: Wait, if_slow: Callable[[Wait], None]) -> NoReturn:  # noqa: ARG002
        raise Interrupted(_GOES_ON)
