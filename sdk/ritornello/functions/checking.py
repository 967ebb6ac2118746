"""Replays open runs with the current code, without doing any step.

The function gets the results that its run has recorded. The replay ends with the first new
operation: from there on, the run continues with this code.

The code between the steps is executed in the main thread, so that a signal can interrupt code that
hangs.
"""

import asyncio
import inspect
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NoReturn

from ritornello.functions.activation import Activation
from ritornello.functions.asking import Asked, Branch, current
from ritornello.functions.definition import Definition
from ritornello.functions.encoding import encode
from ritornello.functions.final import summary_of
from ritornello.functions.journal import Diverged, Journal, Record
from ritornello.functions.tasks import TaskActivation, number_tasks
from ritornello.functions.threads import ThreadActivation
from ritornello.functions.tries import ONCE, Tries
from ritornello.handlers import WorkerBase
from ritornello.held import HeldSession
from ritornello.models import SessionView
from ritornello.sync.front import run
from ritornello.verdicts import Park, Remove, Store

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
_GOES_ON = Store(0, "the function begins a new operation")


class Checker:
    """Checks runs of one function. Use this class in the main thread, because it needs signals."""

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        self._is_async = inspect.iscoroutinefunction(definition.call)
        self._slow = 0  # slow runs in a row

    def check(self, runs: Sequence[SessionView]) -> list[Obstacle | None]:
        """Return for each run why it cannot continue, or None if it can."""
        if not self._is_async:
            return [self._check_alone(one) for one in runs]
        # Each function may sleep up to a second, so they run concurrently to save time. If one
        # function blocks the event loop, the others time out, too. So all slow functions are
        # checked again, one by one.
        found = self._check_together(runs)
        return [
            self._check_alone(one) if obstacle is _SLOW else obstacle
            for one, obstacle in zip(runs, found, strict=True)
        ]

    def _check_alone(self, one: SessionView) -> Obstacle | None:
        if self._slow == _SLOW_MAX:
            return _UNTRIED
        if self._is_async:
            (obstacle,) = self._check_together([one])
        else:
            with _alarm():
                obstacle = run(self._replay(one, _ThreadCheck(_Copy(one), WorkerBase(None, None))))
        self._slow = self._slow + 1 if obstacle is _SLOW else 0
        return obstacle

    def _check_together(self, runs: Sequence[SessionView]) -> list[Obstacle | None]:
        async def replay() -> list[Obstacle | None]:
            number_tasks()
            # Ignore errors of the functions and tasks that a check interrupts.
            asyncio.get_running_loop().set_exception_handler(lambda *_: None)
            tasks = [
                asyncio.ensure_future(
                    self._replay(one, _TaskCheck(_Copy(one), WorkerBase(None, None)))
                )
                for one in runs
            ]
            done, _ = await asyncio.wait(tasks, timeout=_LIMIT_S)
            return [one.result() if one in done else _SLOW for one in tasks]

        with _alarm():
            return asyncio.run(replay())

    async def _replay(self, one: SessionView, activation: "_Check") -> Obstacle | None:
        definition = self._definition
        try:
            journal = Journal(one.chunks)
            if journal.call.at is not None and definition.schedule is None:
                return None  # the schedule was removed: a worker will remove this run
            args, kwargs = await definition.arguments(journal.call, activation)
        except Exception as error:  # noqa: BLE001 - also of any store for large values
            return Obstacle(str(error), is_certain=isinstance(error, TypeError))
        activation.journal, activation.final = journal, definition.final
        activation.app = definition.app
        activation.large = definition.large
        end_s = time.monotonic() + _LIMIT_S

        def begin() -> Any:  # noqa: ANN401 - of any function
            if time.monotonic() > end_s:  # another function has blocked the event loop
                raise _Interrupted
            return definition.call(*args, **kwargs)

        failure: Exception | None = None
        try:
            verdict = await activation.execute(begin)
            if isinstance(verdict, Park):
                failure = verdict
        except _Interrupted:
            return _SLOW
        except Exception as error:  # noqa: BLE001 - of any function
            failure = error
        else:
            if (
                isinstance(verdict, Remove)
                and journal.call.at is None
                and not activation.is_cancelled
            ):
                activation.check_result(definition)
        match activation.end:
            case Store():
                return None
            case None:
                return None if failure is None else Obstacle(summary_of(failure))
            case Diverged(what=why):
                pass
            case end:
                why = str(end)
        if one.phase == "active":
            return Obstacle(f"it is running, and its worker may still finish it: {why}")
        return Obstacle(why, is_certain=True)


class _Interrupted(BaseException):
    """A function took too long. Not an `Exception`, so that the function does not catch it."""


@contextmanager
def _alarm() -> Iterator[None]:
    """Interrupt functions that block this thread for too long. Windows cannot do that."""
    if sys.platform == "win32":
        yield
        return

    def interrupt(*_: object) -> None:
        if current.get() is not None:  # do not interrupt the event loop itself
            raise _Interrupted

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, _LIMIT_S, _AGAIN_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


class _Copy(HeldSession):
    """A read-only copy of a run, in place of a held session."""

    def __init__(self, view: SessionView) -> None:
        self._view = view
        self._chunks = list(view.chunks)
        # Never earlier than the run's last change. Otherwise, if this machine's clock is behind, a
        # sleep that has ended would seem to be in progress.
        self._now_ms = max(round(time.time() * 1000), view.updated_ms)

    @property
    def id(self) -> str:
        return self._view.id

    @property
    def given_ms(self) -> int:
        return self._now_ms

    def _request(self, *_: object, **__: object) -> NoReturn:
        raise RuntimeError("a check must not change a run")


class _Check(Activation):
    """An activation that ends before the first new operation."""

    def _doing(self, branch: Branch, name: str) -> NoReturn:  # noqa: ARG002
        self._check(branch)
        self.stop(_GOES_ON)

    async def _write(self, *records: Record) -> int:  # noqa: ARG002
        self.stop(_GOES_ON)

    def emit(self, chunk: tuple[Any, int], *, is_in_step: bool) -> None:
        """Do nothing: the run has no new output."""

    async def close_questions(self, but: Collection[int] = ()) -> None:
        """Do nothing: the run stays as it is."""

    async def begin_anew(self, call: bytes) -> None:
        """Do nothing: the run stays as it is."""

    async def step(
        self, branch: Branch, asked: Asked, call: Callable[[], Any], tries: Tries = ONCE
    ) -> Any:  # noqa: ANN401
        """Return the recorded result. If the result cannot be decoded, the replay ends."""
        try:
            return await super().step(branch, asked, call, tries)
        except TypeError as error:
            if isinstance(error, self.final):  # the step's own error, not from decoding
                raise
            self.stop(error)

    def check_result(self, definition: Definition) -> None:
        """Check that the return value can be stored."""
        try:
            encode(self.answer, definition.result_type, f"{definition.name}: its result")
        except TypeError as error:
            self.end = error


class _TaskCheck(_Check, TaskActivation): ...


class _ThreadCheck(_Check, ThreadActivation): ...
