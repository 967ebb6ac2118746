"""Lets the tasks, timers and threads of functions report to their activations.

Functions are real tasks on the worker's event loop, so that they can share locks and connections
with other code. This module replaces some methods of that loop. For other code, they do the same as
before.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import TYPE_CHECKING, Any, cast

from ritornello.functions.core.interruptions import Cancelled
from ritornello.functions.event_loop import internals
from ritornello.functions.execution.context import Task, current
from ritornello.functions.execution.frames import (
    caller,
)
from ritornello.sessions.bridge import running_loop

if TYPE_CHECKING:
    from ritornello.functions.event_loop.tasks import TaskActivation

_METHODS = (
    "call_at",
    "call_exception_handler",
    "call_later",
    "create_task",
    "get_task_factory",
    "run_in_executor",
    "time",
)
_SPINS = 1_000  # rounds of the event loop after which a task is taken to poll with `sleep(0)`

Callback = Callable[..., object]
Coro = Coroutine[Any, Any, Any]


class _Task(asyncio.Task[Any]):
    """A task whose hash is the same in each replay, and so is its place in a set.

    `TaskGroup` cancels its tasks in that order, and `asyncio.wait` returns them in it.
    """

    def __init__(self, work: Coro, number: int, **how: Any) -> None:  # noqa: ANN401
        self._number = number
        super().__init__(work, **how)

    def __hash__(self) -> int:
        return self._number


class WatchedLoop:
    """Stand-ins for the methods of an event loop, with the same signatures."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._call_soon = loop.call_soon
        self._call_later = loop.call_later
        self._call_at = loop.call_at
        self._call_exception_handler = loop.call_exception_handler
        self._create_task = loop.create_task
        self._get_task_factory = loop.get_task_factory
        self._run_in_executor = loop.run_in_executor
        self.real_time = loop.time

        self._resting = 0  # number of activations in `rest`
        self._methods = vars(loop)
        self._methods.update({name: getattr(self, name) for name in _METHODS}, _ritornello=self)

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> WatchedLoop:
        """Return the stand-ins of a loop, and install them if necessary."""
        return getattr(loop, "_ritornello", None) or cls(loop)

    def create_task(self, coro: Coro, **how: Any) -> asyncio.Task[Any]:  # noqa: ANN401 - options differ by version
        context = how.get("context")
        parent = current.get() if context is None else context.get(current)
        # Tasks that close unused async generators can start at any time, so they are not numbered.
        if parent is None or internals.closes_generator(coro):
            return self._create_task(coro, **how)
        return _activation(parent).start_task(parent, coro, how, caller())

    def get_task_factory(self) -> Any:  # noqa: ANN401 - asyncio's type for factories is private
        """In a function, the constructor in an eager factory must be ours.

        anyio calls that constructor to avoid an eager start.
        """
        factory = self._get_task_factory()
        if current.get() is None or not internals.is_eager(factory):
            return factory
        return vars(asyncio)["create_eager_task_factory"](self.create_task)

    def make(self, work: Coro, number: int | None = None, /, **how: Any) -> asyncio.Task[Any]:  # noqa: ANN401
        """Create a task as the loop did before. If possible, `number` is its hash."""
        is_direct = how.pop("loop", None) is not None  # see `get_task_factory`
        if is_direct or (number is not None and self._get_task_factory() is None):
            return _Task(work, number or 0, loop=self._loop, **how)
        return self._create_task(work, **how)

    def call_later(
        self, delay: float, callback: Callback, *args: object, context: Context | None = None
    ) -> object:
        if (task := current.get()) is not None:
            when = self.real_time() + delay
            call = (callback, *args)
            timers = _activation(task).open_timers()
            if timers:
                timer = timers.start(task, when, call, context, caller(), delay)
                if timer:
                    return timer
        return self._call_later(delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callback, *args: object, context: Context | None = None
    ) -> object:
        task = current.get()
        call = (callback, *args)
        timers = task and _activation(task).open_timers()
        if task and timers:
            timer = timers.start(task, when, call, context, caller(), None)
            if timer:
                return timer
        return self._call_at(when, callback, *args, context=context)

    def time(self) -> float:
        task = current.get()
        # Code outside of a function gets the real time, and so does a function's thread.
        if task is None or running_loop() is not self._loop:
            return self.real_time()
        return _activation(task).read_clock(task, self.real_time(), caller())

    def run_in_executor(self, executor: Any, func: Callback, *args: object) -> asyncio.Future[Any]:  # noqa: ANN401
        job = self._run_in_executor(executor, func, *args)
        task = current.get()
        if task is None or not _activation(task).is_open:
            return job
        return _activation(task).start_thread(task, asyncio.ensure_future(job))

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Do not log a future whose only error is its function's cancellation or suspension."""
        error = context.get("exception")
        is_interruption = isinstance(error, Cancelled) or (
            isinstance(error, asyncio.CancelledError) and _is_of_function(context.get("future"))
        )
        if not (is_interruption and "future" in context):
            self._call_exception_handler(context)

    async def rest(self, activation: TaskActivation) -> None:
        """Return when the function has no callback left. The loop calls them in order."""
        self._resting += 1
        self._methods["call_soon"] = self._stir
        try:
            for _ in range(_SPINS):
                activation.is_stirred = False
                await asyncio.sleep(0)
                if not activation.is_stirred:
                    return
        finally:
            self._resting -= 1
            if not self._resting:  # so that other code pays only while a function reacts
                self._methods["call_soon"] = self._call_soon

    def _stir(self, callback: Callback, *args: object, context: Context | None = None) -> object:
        task = current.get() if context is None else context.get(current)
        if task is not None:
            _activation(task).is_stirred = True
        return self._call_soon(callback, *args, context=context)


def _is_of_function(future: object) -> bool:
    """Whether a future is a task of a function, or a `gather` with such a task."""
    if isinstance(future, asyncio.Task):
        return future.get_context().get(current) is not None
    return any(map(_is_of_function, internals.gathered_by(future)))


def _activation(task: Task) -> TaskActivation:
    return cast("TaskActivation", task.activation)
