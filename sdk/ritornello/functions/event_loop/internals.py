"""All that functions use of the private parts of asyncio and anyio.

These are fields of tasks and futures, and the names of inner functions and their variables. No
other module knows them. A worker checks those of asyncio when it starts: see `probe`. So add each
new field there, and each new name to `EXPECTED_NAMES`.
"""

import asyncio
import sys
from collections.abc import Collection, Sequence
from contextvars import Context
from functools import cache, partial
from types import FrameType
from typing import Any

from ritornello.functions.core.interruptions import Cancelled
from ritornello.functions.execution.frames import (
    caller_of,
    frames_of,
    module_of,
    name_of,
    qualified_name_of,
    variables_of,
)

Task = asyncio.Task[Any]

EXPECTED_NAMES = {
    "locks.Condition.wait": {"self", "_waiters", "_notify"},
    "tasks.as_completed": {"fs", "_AsCompletedIterator"},
    "tasks._AsCompletedIterator.__init__": {"ensure_future"},  # see `_HELPERS`
    "tasks.ensure_future": {"create_task"},
    "tasks.gather": {"outer"},
    "tasks.shield": {"outer"},
    "tasks.sleep": {"call_later", "futures", "_set_result_unless_cancelled"},
    "tasks.wait": {"_wait"},
    "tasks._wait": {"fs", "add_done_callback", "call_later", "_on_completion", "_release_waiter"},
    "tasks.wait_for": {"fut", "timeout", "timeouts"},
    "tasks._cancel_and_wait": {"fut"},
    "timeouts.Timeout.__aenter__": {"reschedule"},
    "timeouts.Timeout.reschedule": {"when", "time", "call_at", "_timeout_handler"},
    "taskgroups.TaskGroup.create_task": {"self", "create_task"},
    "taskgroups.TaskGroup._on_task_done": {"_tasks", "_is_base_error", "_base_error"},
}
"""Functions of asyncio, with the variables, fields and callees that this module expects in them."""


# Fields of tasks and futures


def waiter_of(task: Task) -> asyncio.Future[Any] | None:
    """The future that a task awaits. It tells whether the task waits for an event of its run."""
    return getattr(task, "_fut_waiter", None)


def awaiters_of(future: object) -> list[Task]:
    """The tasks that await a future, or have passed it to `gather`, `shield` or `wait`."""
    return list(getattr(future, "_asyncio_awaited_by", None) or ())


def gathered_by(future: object) -> Sequence[asyncio.Future[Any]]:
    """The futures in a `gather`, so that a wait can be followed into other tasks."""
    return getattr(future, "_children", ())


def error_in(future: object) -> BaseException | None:
    """The error of a future. Unlike `exception`, this does not count as reading it."""
    return getattr(future, "_exception", None)


def is_unread(task: Task) -> bool:
    """Whether asyncio would log the task's error as never retrieved."""
    return getattr(task, "_log_traceback", False)


def is_shield(future: object) -> bool:
    """Whether `asyncio.shield` has made a future. Only its callback tells."""
    names = (getattr(callback, "__qualname__", "") for callback, _ in _callbacks_of(future))
    return any(name.startswith("shield.") for name in names)


def _callbacks_of(future: object) -> Sequence[tuple[Any, Context]]:
    return getattr(future, "_callbacks", None) or ()


# Raising `Cancelled` in tasks. The public `cancel` can only raise `CancelledError`.


def raise_in(task: Task, error: BaseException) -> None:
    """Raise an error where a task waits, and let the task go on until it waits again."""
    loop = task.get_loop()
    running = asyncio.current_task()
    future, wake, context = _detach(task)
    future.cancel()
    assert running is not None  # noqa: S101 - narrows the type

    # Wake the task at once. Otherwise, releasing a lock could leave its next waiter asleep.
    asyncio._leave_task(loop, running)
    try:
        context.run(_wake_with, wake, error, future)
    finally:
        asyncio._enter_task(loop, running)


def raise_soon(task: Task, error: BaseException) -> None:
    """Raise an error where a task waits. The future that it awaits is not cancelled."""
    future, wake, context = _detach(task)
    task.get_loop().call_soon(_wake_with, wake, error, future, context=context)


def raise_after(task: Task, error: BaseException, *, if_cancelled: bool) -> None:
    """Raise an error in a task when its wait ends.

    If `if_cancelled` is true, raise only after a wait that was cancelled. If it is false, raise
    only after a wait that ended in another way.
    """

    def go_on(_: object) -> None:
        failure = error_in(future)  # a `gather` is cancelled in this way
        if if_cancelled == (future.cancelled() or isinstance(failure, asyncio.CancelledError)):
            if failure is not None:
                future.exception()  # otherwise asyncio logs the error
            _wake_with(wake, error, future)
        else:
            wake(future)

    future, wake, context = _detach(task)
    future.add_done_callback(go_on, context=context)


def await_through_wait(future: Any) -> None:  # noqa: ANN401 - any future
    """Let the `await` of a finished `gather` use `asyncio.wait`, in which it can get an error."""
    if gathered_by(future):
        future.__class__ = _with_wait(future.__class__)


@cache
def _with_wait(kind: type) -> type:
    async def wait(future: asyncio.Future[Any]) -> Any:  # noqa: ANN401 - any results
        await asyncio.wait([future])
        return future.result()

    return type(kind.__name__, (kind,), {"__await__": lambda future: wait(future).__await__()})


def _detach(task: Task) -> tuple[asyncio.Future[Any], Any, Context]:
    """Detach a task from the future that it awaits. Returns the future, and the task's callback."""
    future: Any = waiter_of(task)
    wake, context = next(pair for pair in _callbacks_of(future) if _is_of(pair[0], task))
    future.remove_done_callback(wake)
    return future, wake, context


def is_attached(task: Task) -> bool:
    """Whether a task awaits a future that is not done, and `raise_after` has not taken it."""
    return any(_is_of(callback, task) for callback, _ in _callbacks_of(waiter_of(task)))


def _is_of(callback: object, task: object) -> bool:
    return getattr(callback, "__self__", None) is task


def _wake_with(wake: Any, error: BaseException, instead: asyncio.Future[Any]) -> None:  # noqa: ANN401
    failed = instead.get_loop().create_future()
    failed.set_exception(error)
    wake(failed)


def shared_condition_of(task: Task) -> object:
    """The `Condition` that would wake another task if this one got an error. Otherwise None."""
    *_, frame = frames_of(task)
    if name_of_wait(frame) != "asyncio.Condition.wait":
        return None
    condition = variables_of(frame)["self"]
    return condition if len(condition._waiters) > 1 else None


def wake_nobody(task: Task, error: BaseException) -> None:
    """Keep a `Condition` from waking its next task when this one leaves `wait` with the error.

    It does that in case this task has used up a notification. But this task has got none.
    """
    if (condition := shared_condition_of(task)) is not None:
        vars(error)["_wakes_nobody"] = True
        vars(condition)["_notify"] = partial(_notify, condition)


def _notify(condition: Any, count: int) -> None:  # noqa: ANN401 - private fields
    if not getattr(sys.exception(), "__dict__", {}).pop("_wakes_nobody", False):
        type(condition)._notify(condition, count)


def unwrap_in(group: Any) -> None:  # noqa: ANN401 - private fields
    """Let a `TaskGroup` raise `Cancelled` alone, not in a group, unless it has other errors."""
    if "_is_base_error" not in vars(group):
        group._is_base_error = partial(_is_base_error, group, [])


def _is_base_error(group: Any, others: list[BaseException], error: BaseException) -> bool:  # noqa: ANN401
    """A group raises its first base error alone."""
    if isinstance(error, Cancelled):
        return not others
    if not isinstance(error, asyncio.CancelledError):
        others.append(error)
        if isinstance(group._base_error, Cancelled):
            group._base_error = None
    return isinstance(error, SystemExit | KeyboardInterrupt)


# Where a task waits. A future does not say what will complete it, but the innermost frame does.

_OF_LOCKS = frozenset(("asyncio.locks", "asyncio.queues"))
_LOCKS_OF_ANYIO = frozenset(("acquire", "acquire_on_behalf_of", "wait", "receive", "send"))
_WAITS_FOR_FUTURES = frozenset(("_wait", "wait_for", "_cancel_and_wait"))


def is_in_lock(frame: FrameType) -> bool:
    """Whether a frame waits for a lock, an event or a queue."""
    if is_of_anyio(frame):
        return name_of(frame) in _LOCKS_OF_ANYIO
    return module_of(frame) in _OF_LOCKS


def is_in_socket(frame: FrameType) -> bool:
    """Whether a frame is of a socket of anyio, which waits for data with an event."""
    return is_of_anyio(frame) and "Socket" in qualified_name_of(frame)


def is_in_task_group(frame: FrameType) -> bool:
    if is_of_anyio(frame):
        return name_of(frame) == "__aexit__"
    return module_of(frame) == "asyncio.taskgroups"


def is_in_wait(frame: FrameType) -> bool:
    """Whether a frame is of `asyncio.wait` or its callback. These raise no errors of tasks."""
    return is_of_tasks(frame) and qualified_name_of(frame).partition(".")[0] == "_wait"


def in_wait_of(task: Task) -> Collection[object]:
    """The futures that a task waits for in `asyncio.wait`."""
    return next((variables_of(frame)["fs"] for frame in frames_of(task) if is_in_wait(frame)), ())


def outer_future_in(frame: FrameType) -> asyncio.Future[Any] | None:
    """The future of a `gather` or shield, if the frame is of the callback that completes it."""
    is_of_wrapper = qualified_name_of(frame).startswith(("gather.", "shield."))
    return variables_of(frame).get("outer") if is_of_wrapper and is_of_tasks(frame) else None


def is_of_tasks(frame: FrameType) -> bool:
    """Whether a frame is of asyncio's helpers for tasks, such as `gather`."""
    return module_of(frame) == "asyncio.tasks"


def is_of_anyio(frame: FrameType) -> bool:
    return module_of(frame).startswith("anyio.")


def awaited_in(frame: FrameType) -> list[Any]:
    """The futures that a frame waits for, if it is of `wait`, of `wait_for` or of a task group."""
    if is_of_tasks(frame) and name_of(frame) in _WAITS_FOR_FUTURES:
        variables = variables_of(frame)
        return [*filter(asyncio.isfuture, variables.get("fs") or [variables.get("fut")])]
    if is_in_task_group(frame):
        return [*getattr(variables_of(frame).get("self"), "_tasks", ())]
    return []


def name_of_wait(frame: FrameType) -> str:
    """The public name of a lock or sleep of asyncio, for its record. Empty for other waits."""
    name = qualified_name_of(frame)
    is_sleep = is_of_tasks(frame) and name == "sleep"
    return f"asyncio.{name}" if is_sleep or module_of(frame) in _OF_LOCKS else ""


# Who makes a task. A replay must number it the same, and `create_task` is not told its purpose.

_HELPERS = frozenset(("ensure_future", "__init__"))
_ARGUMENTS = {"as_completed": "fs", "TaskGroup.create_task": "self"}


def maker_of(caller: FrameType) -> tuple[str, Any]:
    """Find the function of asyncio that makes a task. The name is empty for other code.

    Also returns the awaitables of `as_completed`, or the task group.
    """
    frame: FrameType | None = caller
    while frame is not None and module_of(frame) in {"asyncio.tasks", "asyncio.taskgroups"}:
        if name_of(frame) not in _HELPERS:
            name = qualified_name_of(frame)
            return name, variables_of(frame)[_ARGUMENTS[name]] if name in _ARGUMENTS else None
        frame = caller_of(frame)
    return "", None


def is_inline_wait_for(caller: FrameType) -> bool:
    """Whether a timer is started for a `wait_for` that awaits a coroutine without a task."""
    entering = caller_of(caller)  # `Timeout.__aenter__`
    frame = entering and caller_of(entering)
    if frame is None or maker_of(frame)[0] != "wait_for":
        return False
    return not asyncio.isfuture(variables_of(frame)["fut"])


def closes_generator(coroutine: object) -> bool:
    """Whether a coroutine closes an async generator. Its type has no public name."""
    return type(coroutine).__name__ == "async_generator_athrow"


def is_eager(factory: object) -> bool:
    """Whether a task factory starts tasks at once. All such factories share their code."""
    eager = getattr(asyncio, "eager_task_factory", None)
    return eager is not None and getattr(factory, "__code__", None) is eager.__code__


# Timers and timeouts. The loop is not told what a timer, or a reading of its clock, is for.

# The kind of a timer, by the module of its callback
_KINDS = {
    "asyncio.futures": "sleep",
    "asyncio.tasks": "timeout",
    "asyncio.timeouts": "timeout",
    "anyio._backends._asyncio": "call",
    "async_timeout": "call",
}
_TIMEOUTS = ("asyncio.timeouts", "anyio.", "async_timeout")
_ANYIO_TIMEOUT = "CancelScope._timeout"


def kind_of_timer(callback: object) -> str | None:
    """The kind for the journal. None if the timer is no known sleep or timeout."""
    return _KINDS.get(getattr(callback, "__module__", ""))


def is_of_timeout(frame: FrameType) -> bool:
    """Whether a frame is of `asyncio.timeout`, which reads the clock to compute its deadline."""
    return module_of(frame) == "asyncio.timeouts"


def deadline_checked_by(frame: FrameType) -> float | None:
    """If a timeout reads the clock to see whether its deadline has passed: that deadline."""
    if qualified_name_of(frame) not in {"Timeout.reschedule", _ANYIO_TIMEOUT}:
        return None
    variables = variables_of(frame)
    when: float = variables["when"] if "when" in variables else variables["self"].deadline
    return when


def scope_of(callback: Any) -> object:  # noqa: ANN401 - any callback
    """The cancel scope of a timer of anyio, or None. A replay must move its deadline."""
    return callback.__self__ if getattr(callback, "__qualname__", "") == _ANYIO_TIMEOUT else None


def give_handle_back(callback: Any, handle: object) -> None:  # noqa: ANN401 - a method of a `Timeout`
    """Let a timeout cancel its handle on exit, although it has fired and dropped the handle."""
    callback.__self__._timeout_handler = handle


def is_cancel_of_timeout(caller: FrameType) -> bool:
    """Whether a timeout calls `Task.cancel`. Only that may end a task that undoes its steps."""
    # A task cancels what it waits for, so skip these calls to find the first caller.
    while name_of(caller) in {"cancel", "_cancel"}:
        outer = caller_of(caller)
        if outer is None:
            break
        caller = outer

    # `wait_for` calls this if its timeout is 0 or less.
    if name_of(caller) == "_cancel_and_wait":
        error = sys.exception()
        return not (isinstance(error, Cancelled) and isinstance(error, asyncio.CancelledError))
    return module_of(caller).startswith(_TIMEOUTS)
