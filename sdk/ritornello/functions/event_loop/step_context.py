"""Lets a step in a task of its own share the context variables of the task that awaits it."""

from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from types import coroutine
from typing import Any

from ritornello.functions.execution.activation import current, doing


@coroutine
def in_context(context: Context, step: Coroutine[Any, Any, Any]) -> Generator[Any, Any, None]:
    """Await a step in the context of its caller's task, as if that task did the step itself."""
    own: list[Any] = [None, None]  # `current` and `doing`; the caller keeps its values of these

    def advance(method: Callable[[Any], Any], value: Any) -> Any:  # noqa: ANN401
        tokens = current.set(own[0]), doing.set(own[1])
        try:
            return method(value)
        finally:
            own[:] = current.get(), doing.get()
            current.reset(tokens[0])
            doing.reset(tokens[1])

    way: tuple[Any, Any] = step.send, None
    while True:
        try:
            future = context.run(advance, *way)
        except StopIteration:
            return
        try:
            way = step.send, (yield future)
        except BaseException as error:  # noqa: BLE001 - for the step
            way = step.throw, error
