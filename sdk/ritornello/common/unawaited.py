"""Fails the attempt of a handler that has not awaited a call, because that work would be lost."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from functools import wraps
from typing import Any, ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])
Calls = list[tuple[Coroutine[Any, Any, Any], str]]  # each with its name

_TURNS_MAX = 10  # each nested task, as of `gather` or `wait_for`, begins a turn of the loop later

_handler_calls: ContextVar[Calls | None] = ContextVar("ritornello_handler_calls", default=None)
_originals: dict[Callable[..., Any], Callable[..., Any]] = {}  # by their wrappers


class MissingAwait(RuntimeError):
    """A handler has not awaited a call. The message has no data of the user."""


def note_call(call: Coroutine[Any, Any, T], name: str) -> Coroutine[Any, Any, T]:
    """Remember a call, if a handler makes it."""
    calls = _handler_calls.get()
    if calls is not None:
        while calls and not _is_waiting(calls[-1][0]):  # a long loop must not fill the memory
            calls.pop()
        calls.append((call, name))
    return call


def handler_must_await(
    method: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorator: a handler must `await` this method. `must_await` also checks functions."""
    class_name = method.__qualname__.partition(".")[0].lower()
    name = f"{class_name}.{method.__name__}"

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        return note_call(method(*args, **kwargs), name)

    _originals[call] = method
    return inspect.markcoroutinefunction(call)  # mocks and frameworks await no other wrapper


def without_await_check(method: F) -> F:
    """A method without `handler_must_await`, for a blocking call, which needs no `await`."""
    return cast("F", _originals.get(method, method))


def watch_calls() -> Calls:
    """Call this before a handler, in its context."""
    calls: Calls = []
    _handler_calls.set(calls)
    return calls


async def refuse_unawaited_async(calls: Calls) -> None:
    """Like `refuse_unawaited`, but first lets the tasks begin that the handler has just created."""
    for _ in range(_TURNS_MAX):
        if not any(_is_waiting(call) for call, _ in calls):
            return
        await asyncio.sleep(0)
    refuse_unawaited(calls)


def refuse_unawaited(calls: Calls) -> None:
    """Raise `MissingAwait` if one of a handler's calls has not begun."""
    forgotten = [(call, name) for call, name in calls if _is_waiting(call)]
    for call, _ in forgotten:
        call.close()  # prevents Python's own warning
    if forgotten:
        raise MissingAwait(
            f"the handler has not awaited {forgotten[0][1]}(...), so that call did nothing. Add "
            "`await`. In a handler without `async`, use `.sync`, or the client of ritornello.sync"
        )


def _is_waiting(call: Coroutine[Any, Any, Any]) -> bool:
    return inspect.getcoroutinestate(call) == inspect.CORO_CREATED
