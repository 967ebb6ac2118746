"""Converts the methods of the asyncio classes to blocking ones."""

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import wraps
from inspect import signature, unwrap
from types import GenericAlias
from typing import Any, Concatenate, ParamSpec, TypeVar, get_args

from ritornello.common.unawaited import without_await_check
from ritornello.sessions.bridge import run

P = ParamSpec("P")
T = TypeVar("T")


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Convert a coroutine method to a blocking one."""
    method = without_await_check(method)

    @wraps(unwrap(method))  # `wraps` would copy a wrapper's mark as a coroutine function
    def call(self: object, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self, *args, **kwargs))

    return call


def iterated(iterator: AsyncIterator[T]) -> Iterator[T]:
    """Iterate over an asynchronous generator that blocks the thread."""
    generator: Any = iterator
    try:
        while True:
            yield run(generator.__anext__())
    except StopAsyncIteration:
        pass
    finally:
        run(generator.aclose())


def iterating(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Convert a method that is an asynchronous generator to a blocking one."""

    @wraps(method)
    def call(self: object, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        yield from iterated(method(self, *args, **kwargs))

    original = signature(method)
    returned = GenericAlias(Iterator, get_args(original.return_annotation))
    vars(call)["__signature__"] = original.replace(return_annotation=returned)  # `help` shows this
    return call
