"""Refuses blocking calls in `async def` functions, whose runs need their event loop."""

from collections.abc import Callable, Coroutine
from functools import wraps
from inspect import unwrap
from typing import Any, Concatenate, ParamSpec, TypeVar

from ritornello.functions.calling.job import CallerBase
from ritornello.functions.execution.context import Task, current, refuse
from ritornello.sessions.bridge import run
from ritornello.verdicts import Park

P = ParamSpec("P")
T = TypeVar("T")


def check_style(task: Task | None, owner: str | None, method: str) -> None:
    """Park the run if the task is of an `async def`. `owner` is None for the methods of a run."""
    if task is not None and task.activation.definition.is_async:
        cure = (
            "get the run through `.aio` of its function, and use `await`"
            if owner is None
            else f"write `{'async for ... in' if method == 'as_completed' else 'await'} "
            f"{owner}.aio.{method}(...)`"
        )
        reason = (
            f"{task.activation.definition.name} is an `async def`, so it cannot make the blocking "
            f"call {owner or 'run'}.{method}(...): {cure}"
        )
        refuse(Park(reason))


def operation(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Like `blocking_methods.blocking`, for a method that is recorded if a function calls it."""

    @wraps(unwrap(method))  # `wraps` would copy a wrapper's mark as a coroutine function
    def call(self: object, /, *args: P.args, **kwargs: P.kwargs) -> T:
        if (task := current.get()) is not None:
            if not isinstance(self, CallerBase):
                check_style(task, "app", method.__name__)
            elif self._is_of_app(task):  # a call to another app is an ordinary call
                check_style(task, getattr(self, "__name__", None), method.__name__)
        return run(method(self, *args, **kwargs))

    return call
