"""Lets a step in a task of its own share the context variables of the task that awaits it."""

from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from types import coroutine
from typing import Any

from ritornello.functions.execution.context import current, current_step


@coroutine
def in_context(context: Context, step: Coroutine[Any, Any, Any]) -> Generator[Any, Any]:
    """Await a step in the context of its caller's task, as if that task did the step itself."""
    # The step has its own values of `current` and `current_step`, and the caller keeps its values.
    step_values: list[Any] = [None, None]

    def advance(method: Callable[[Any], Any], value: Any) -> Any:  # noqa: ANN401
        tokens = current.set(step_values[0]), current_step.set(step_values[1])
        try:
            return method(value)
        finally:
            step_values[:] = current.get(), current_step.get()
            current.reset(tokens[0])
            current_step.reset(tokens[1])

    resumption: tuple[Any, Any] = step.send, None
    while True:
        try:
            future = context.run(advance, *resumption)
        except StopIteration:
            return
        try:
            resumption = step.send, (yield future)
        except BaseException as error:  # noqa: BLE001 - the step gets every error
            resumption = step.throw, error
