"""Lets the tasks, timers and threads of functions report to their activations.

Functions are real tasks on the worker's event loop, so that they can share locks and connections
with other code. This module replaces some methods of that loop. For other code, they do the same as
before.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, Protocol, cast

from ritornello.functions.execution.activation import Task, current

_CLOSING = "async_generator_athrow"  # type of the coroutine that closes an async generator
# The kind of each timer that is an event of the run, by the module of its callback
_TIMERS = {"asyncio.futures": "sleep", "asyncio.tasks": "timeout", "asyncio.timeouts": "timeout"}
_SPINS = 1_000  # rounds of the event loop after which a task is taken to poll with `sleep(0)`

Callback = Callable[..., object]
Make = Callable[..., asyncio.Task[Any]]


class Watcher(Protocol):
    """An activation with an event loop."""

    is_stirred: bool  # whether a callback of the function was scheduled

    @property
    def is_open(self) -> bool:
        """Whether the function still gets events."""

    def start_task(self, parent: Task, make: Make, how: dict[str, Any]) -> asyncio.Task[Any]:
        """Create a task of the function."""

    def start_timer(
        self, task: Task, kind: str, delay_s: float, call: tuple[Any, ...], context: Context | None
    ) -> object:
        """Create a timer, and return its handle. `call` is the callback with its arguments."""

    def start_thread(self, task: Task, job: asyncio.Future[Any]) -> asyncio.Future[Any]:
        """Return a future that gets the result of a thread in its turn."""

    def expect_anything(self) -> None:
        """Note that the function may be interrupted at any time."""


class _Task(asyncio.Task[Any]):
    """A task whose hash is the same in each replay, and so is its place in a set.

    `TaskGroup` cancels its tasks in that order, and `asyncio.wait` returns them in it.
    """

    def __init__(self, work: Coroutine[Any, Any, Any], number: int, **how: Any) -> None:  # noqa: ANN401
        self._number = number
        super().__init__(work, **how)

    def __hash__(self) -> int:
        return self._number


class WatchedLoop:
    """The task factory of an event loop, and stand-ins for its methods."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._factory: Any = loop.get_task_factory()
        self._call_soon = loop.call_soon
        self._call_later = loop.call_later
        self._call_at = loop.call_at
        self._run_in_executor = loop.run_in_executor
        self._time = loop.time
        self._resting = 0  # number of activations in `rest`
        self._methods = vars(loop)
        self._methods.update(
            call_later=self.call_later, call_at=self.call_at, run_in_executor=self.run_in_executor
        )
        self._methods["time"] = self.time
        loop.set_task_factory(self)

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> "WatchedLoop":
        """Return the stand-ins of a loop, and install them if necessary."""
        factory = loop.get_task_factory()
        return factory if isinstance(factory, WatchedLoop) else cls(loop)

    def __call__(
        self,
        _: asyncio.AbstractEventLoop,
        work: Any,  # noqa: ANN401 - as asyncio has it
        **how: Any,  # noqa: ANN401
    ) -> Any:  # noqa: ANN401
        context = how.get("context")
        parent = current.get() if context is None else context.get(current)
        # Tasks that close unused async generators can start at any time, so they are not numbered.
        if parent is None or type(work).__name__ == _CLOSING:
            return self.make(work, **how)
        return _watcher(parent).start_task(parent, partial(self.make, work), how)

    def make(
        self,
        work: Coroutine[Any, Any, Any],
        number: int | None = None,
        /,
        **how: Any,  # noqa: ANN401
    ) -> asyncio.Task[Any]:
        """Create a task as the loop did before. If possible, `number` is its hash."""
        if self._factory is None and number is not None:
            return _Task(work, number, loop=self._loop, **how)
        if self._factory is None:
            return asyncio.Task(work, loop=self._loop, **how)
        made: asyncio.Task[Any] = self._factory(self._loop, work, **how)
        return made

    def call_later(
        self, delay: float, callback: Callback, *args: object, context: Context | None = None
    ) -> object:
        """Stands in for the loop's method."""
        task = current.get()
        if task is not None and (timer := _timer(task, delay, (callback, *args), context)):
            return timer
        return self._call_later(delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callback, *args: object, context: Context | None = None
    ) -> object:
        """Stands in for the loop's method."""
        task = current.get()
        if task is not None:
            timer = _timer(task, when - self._loop.time(), (callback, *args), context)
            if timer:
                return timer
        return self._call_at(when, callback, *args, context=context)

    def time(self) -> float:
        """Stands in for the loop's method. A timeout that has passed calls no other one."""
        task = current.get()
        if task is not None and asyncio._get_running_loop() is self._loop:  # noqa: SLF001 - or a thread
            task.handles_error()
            _watcher(task).expect_anything()
        return self._time()

    def run_in_executor(self, *args: Any) -> asyncio.Future[Any]:  # noqa: ANN401
        """Stands in for the loop's method."""
        job, task = self._run_in_executor(*args), current.get()
        if task is None or not _watcher(task).is_open:
            return job
        return _watcher(task).start_thread(task, asyncio.ensure_future(job))

    async def rest(self, activation: Watcher) -> None:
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
            _watcher(task).is_stirred = True
        return self._call_soon(callback, *args, context=context)


def _watcher(task: Task) -> Watcher:
    return cast("Watcher", task.activation)


def _timer(task: Task, delay_s: float, call: tuple[Any, ...], context: Context | None) -> object:
    """Create a timer of the run. Returns None if the timer is not one of asyncio's own."""
    activation = _watcher(task)
    if not activation.is_open:
        return None
    activation.expect_anything()
    kind = _TIMERS.get(getattr(call[0], "__module__", ""))
    return None if kind is None else activation.start_timer(task, kind, delay_s, call, context)
