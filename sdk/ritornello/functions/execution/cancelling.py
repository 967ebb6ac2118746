"""Brings `Cancelled` from the tasks of a function to its `except` and `finally` blocks.

asyncio knows only its own `CancelledError`. So `gather`, `wait` and task groups would hide ours.
And when the first task ends with it, they cancel the others, before these have undone their steps.
"""

import asyncio
import sys
from collections.abc import Callable, Iterable
from contextvars import Context
from functools import partial
from itertools import chain
from typing import Any

from ritornello.functions.core.interruptions import Cancelled, found_in
from ritornello.functions.execution.activation import Activation, Task
from ritornello.functions.execution.blocked import callers, cleans_up, handles_cancel, is_in_wait
from ritornello.functions.execution.unread import Unread
from ritornello.functions.log import log
from ritornello.runs.records import Record

_TIMEOUTS = ("asyncio.timeouts", "anyio.", "async_timeout")
_SKIPPED = (
    "%s of run %s raises Cancelled in a clean-up (%s, line %d). For steps that must be done in any "
    "case, write app.step.options(always=True)"
)
_UNSEEN = "run %s was cancelled, and `except Cancelled` in its function was not entered: %s"


class _CancelledToo(Cancelled, asyncio.CancelledError):
    """Raised by `Task.cancel` in a cancelled run. The task may catch either exception."""


class Cancellation:
    """The tasks of an activation that have got `Cancelled`."""

    def __init__(self, activation: Activation, unread: Unread, tasks: Iterable[Any]) -> None:
        """`tasks` are those of the function, when the first one gets `Cancelled`."""
        self._activation = activation
        self._unread = unread
        self.told: set[object] = set()  # the tasks that have got `Cancelled`
        self.spared: list[object] = []  # tasks whose `cancel` was ignored, so that they can undo
        self._ended: dict[asyncio.Task[Any], Task] = {}  # ended with `Cancelled`; with parents
        self._raced: list[asyncio.Task[Any]] = []  # ended tasks that were in an `asyncio.wait`
        # The length of the journal then, by parent. None in a replay.
        self._lengths: dict[Task, int | None] = {}
        for one in tasks:
            one.cancel = partial(self._cancel, one, one.cancel)

    def _cancel(self, task: Any, cancel: Callable[..., bool], msg: object = None) -> bool:  # noqa: ANN401
        """Stands in for `Task.cancel`. A task that undoes its steps ends only by its timeouts."""
        activation = self._activation
        is_usual = task.done() or not activation.is_open or _is_by_timeout()
        if is_usual or not activation.order.use_format_9():
            return cancel(msg)
        if handles_cancel(task) or getattr(task._fut_waiter, "is_spared", False):  # noqa: SLF001
            self.spared.append(task)
            return True
        if _is_attached(task):
            self.told.add(task)
            _raise_after(task, _CancelledToo(), if_cancelled=True)
        return cancel(msg)

    def ended(self, task: asyncio.Task[Any], error: Cancelled, parent: Any, branch: Task) -> None:  # noqa: ANN401 - private fields
        """Note a task that has ended with `Cancelled`. `branch` is of its `parent`."""
        self._ended[task] = branch
        if parent is None or not _is_attached(parent):
            return
        if task in getattr(parent._fut_waiter, "_children", ()):  # noqa: SLF001
            parent._fut_waiter.set_exception(error)  # noqa: SLF001 - despite `return_exceptions`
        elif not is_in_wait(parent, task):
            return
        elif self._activation.journal.is_overlooked:
            _raise_after(parent, task.exception() or error, if_cancelled=False)
        else:
            order = self._activation.order
            self._raced.append(task)
            self._lengths[branch] = None if order.is_replaying else order.length

    def repeat_if_overlooked(self, main: Task) -> None:
        """When the function ends: if it has missed `Cancelled` in a race, let it try again.

        Then `asyncio.wait` raises. It cannot do that at first, because the function may have its
        `try` only around what follows.
        """
        raced, self._raced, order = self._raced, [], self._activation.order
        has_undone = any(one.undoes for one in (main, *self._lengths))
        has_gone_on = any(one != order.length for one in self._lengths.values())
        if raced and all(map(self._unread.error_of, raced)) and not has_undone and not has_gone_on:
            order.overlook()

    def outcome(
        self, raised: BaseException | None, main: Task, task: object
    ) -> BaseException | None:
        """Return `Cancelled` if the main task has returned, and has not noticed it."""
        errors = {one: self._unread.error_of(one) for one in self._ended}
        for one in errors:
            one.exception()  # or asyncio logs it
        id = self._activation.world.view.id
        if self._activation.order.end is not None or main.undoes:
            return raised
        if isinstance(raised, BaseExceptionGroup) and found_in(raised, Cancelled):
            log.warning(_UNSEEN, id, "it is in an exception group, so write `except*`")
        has_read = any(self._ended[one] is main and not error for one, error in errors.items())
        unread = next(filter(None, errors.values()), None)
        if raised is None and unread is not None and not has_read and task not in self.told:
            log.warning(_UNSEEN, id, "only other tasks have got it, so await them")
            return unread
        return raised


def _is_by_timeout() -> bool:
    caller = sys._getframe(1)  # noqa: SLF001 - as `logging` does
    while caller.f_back and caller.f_code.co_name in {"cancel", "_cancel"}:
        caller = caller.f_back  # a task cancels what it waits for
    if caller.f_code.co_name == "_cancel_and_wait":  # Python 3.11, also if `wait_for` is cancelled
        return not isinstance(sys.exception(), _CancelledToo)
    return str(caller.f_globals.get("__name__")).startswith(_TIMEOUTS)


def raise_in(task: asyncio.Task[Any], error: BaseException) -> None:
    """Raise an error where a task waits, and let the task go on until it waits again."""
    loop, caller = task.get_loop(), asyncio.current_task()
    future, wake, context = _detached(task)
    future.cancel()
    assert caller is not None  # noqa: S101 - for mypy
    # At once: otherwise, releasing a lock could leave its next waiter asleep.
    asyncio._leave_task(loop, caller)  # noqa: SLF001 - meant for extensions of asyncio
    try:
        context.run(_wake_with, wake, error, future)
    finally:
        asyncio._enter_task(loop, caller)  # noqa: SLF001


def _raise_after(task: asyncio.Task[Any], error: BaseException, *, if_cancelled: bool) -> None:
    """Raise an error in a task when its wait ends: either by a cancellation, or otherwise."""

    def go_on(_: object) -> None:
        failure = getattr(future, "_exception", None)  # a `gather` is cancelled in this way
        if if_cancelled == (future.cancelled() or isinstance(failure, asyncio.CancelledError)):
            _ = failure and future.exception()  # or asyncio logs it
            _wake_with(wake, error, future)
        else:
            wake(future)

    future, wake, context = _detached(task)
    future.add_done_callback(go_on, context=context)


def _detached(task: Any) -> tuple[asyncio.Future[Any], Any, Context]:  # noqa: ANN401 - private fields
    """Take a task from the future that it awaits. Returns that, and what wakes the task."""
    future = task._fut_waiter  # noqa: SLF001
    wake, context = next(one for one in future._callbacks if _is_of(one[0], task))  # noqa: SLF001
    future.remove_done_callback(wake)
    return future, wake, context


def _is_attached(task: Any) -> bool:  # noqa: ANN401 - private fields
    """Whether a task awaits a future that is not done, and `_raise_after` has not taken it."""
    callbacks = getattr(task._fut_waiter, "_callbacks", None) or ()  # noqa: SLF001
    return any(_is_of(one, task) for one, _ in callbacks)


def _is_of(callback: object, task: object) -> bool:
    return getattr(callback, "__self__", None) is task


def _wake_with(wake: Any, error: BaseException, instead: asyncio.Future[Any]) -> None:  # noqa: ANN401
    failed = instead.get_loop().create_future()
    failed.set_exception(error)
    wake(failed)


def unwrap_in(group: Any) -> None:  # noqa: ANN401 - private fields
    """Let a `TaskGroup` raise `Cancelled` alone, not in a group, unless it has other errors."""
    if "_is_base_error" not in vars(group):
        group._is_base_error = partial(_is_base_error, group, [])  # noqa: SLF001


def _is_base_error(group: Any, others: list[BaseException], error: BaseException) -> bool:  # noqa: ANN401
    """A group raises its first base error alone."""
    if isinstance(error, Cancelled):
        return not others
    if not isinstance(error, asyncio.CancelledError):
        others.append(error)
        if isinstance(group._base_error, Cancelled):  # noqa: SLF001
            group._base_error = None  # noqa: SLF001
    return isinstance(error, SystemExit | KeyboardInterrupt)


def warn_if_clean_up(activation: Activation, operation: Record) -> None:
    """Warn if an operation that raises `Cancelled` is called on the way out of a block.

    Without an error in the block, the operation is not spared.
    """
    frame = next(filter(cleans_up, chain(callers(), *activation.frames()[:1])), None)
    if frame is not None:
        line = frame.f_code.co_filename, frame.f_lineno
        log.warning(_SKIPPED, operation, activation.world.view.id, *line)
