"""Finds the errors that have ended tasks, and that the function has not read.

asyncio has a flag for that. But `Task.cancel` clears it, and so does `asyncio.wait` when it looks
for the first exception. A `gather` clears it too, which must not hide a failed cleanup. After
these, an error is read once it is raised again, or once the function itself calls `exception`.
"""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from types import TracebackType
from typing import Any, NamedTuple

from ritornello.common.interruptions import first_of
from ritornello.functions.core.interruptions import Cancelled, follows
from ritornello.functions.event_loop import internals
from ritornello.functions.execution.frames import (
    caller,
)
from ritornello.workers.tracebacks import causes_of


class _Skimmed(NamedTuple):
    """An unread error whose flag is cleared."""

    traceback: TracebackType | None  # changes when the error is raised
    is_cancelled: bool


class Unread:
    """Watches the tasks of a function, from its first error on."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[Any], _Skimmed | None] = {}
        self.of_steps: dict[int, BaseException] = {}  # errors that the function has got, by id

    def watch(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] = None
        untyped_task: Any = task
        untyped_task.cancel = partial(self._cancel, task, task.cancel)
        untyped_task.exception = partial(self._exception, task, task.exception)

    def _skim(self, task: asyncio.Task[Any], *, is_cancelled: bool) -> None:
        if (error := self.error_of(task)) is not None:
            self._tasks[task] = _Skimmed(error.__traceback__, is_cancelled)

    def _cancel(
        self, task: asyncio.Task[Any], cancel: Callable[..., bool], msg: object = None
    ) -> bool:
        self._skim(task, is_cancelled=True)
        return cancel(msg)

    def _exception(self, task: asyncio.Task[Any], exception: Callable[[], Any]) -> Any:  # noqa: ANN401
        frame = caller()
        skimmed = self._tasks.get(task)
        if internals.is_in_wait(frame):
            self._skim(task, is_cancelled=skimmed is not None and skimmed.is_cancelled)
        elif (
            internals.is_of_tasks(frame) and failed_cleanup_in(internals.error_in(task)) is not None
        ):
            self._skim(task, is_cancelled=True)
        # After `cancel`, a `gather` only waits for the end of the tasks.
        elif skimmed is not None and not (internals.is_of_tasks(frame) and skimmed.is_cancelled):
            self._tasks[task] = None
        return exception()

    def error_of(self, task: asyncio.Task[Any]) -> BaseException | None:
        error = internals.error_in(task)
        skimmed = self._tasks.get(task)
        if error is not None and skimmed is not None:
            return error if error.__traceback__ is skimmed.traceback else None
        return error if internals.is_unread(task) else None

    def from_steps(self) -> Iterator[tuple[object, Exception]]:
        """Yield each task that has an unread error from a step, with that error."""
        for task in [watched for watched in self._tasks if watched.done()]:
            error = self.error_of(task)
            if error is None:
                del self._tasks[task]
            elif isinstance(error, Exception) and not self.of_steps.keys().isdisjoint(
                map(id, causes_of(error))
            ):
                yield task, error


def failed_cleanup_in(error: BaseException | None) -> Exception | None:
    """The error itself if it was raised during a cancellation, or such an error in its group."""
    if isinstance(error, Exception) and follows(error, Cancelled):
        return error
    if isinstance(error, BaseExceptionGroup):
        return first_of(map(failed_cleanup_in, error.exceptions))
    return None
