"""Sends requests from any thread to the core's thread, and waits for the answers."""

import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import wraps
from inspect import signature
from queue import Empty, SimpleQueue
from types import GenericAlias
from typing import Any, Concatenate, ParamSpec, TypeVar, get_args

from ritornello.core.core import Core
from ritornello.core.frames import Message
from ritornello.core.requests import Home, Request
from ritornello.errors import RitornelloError

P = ParamSpec("P")
T = TypeVar("T")

# Maximum duration of one wait for a lock. CPython can miss an interrupt at the beginning of a wait,
# and then handles it only at the end.
LOOK_S = 0.5


class ThreadFront:
    """Connects threads with the core. The coroutines block the thread, and use no event loop."""

    def __init__(self, core: Core) -> None:
        self.core = core

    async def ask(self, request: Request, home: Home | None = None) -> Message:
        """Send a request, and return the answer. Raises `RitornelloError`."""
        answer: SimpleQueue[Message | RitornelloError] = SimpleQueue()
        request.done = answer.put
        try:
            self.core.ask(request, home)
            try:
                found = answer.get(timeout=LOOK_S)
            except Empty:
                self.core.wake()  # this may be a signal handler, inside another request
                found = _get(answer)
        except BaseException:
            self.core.cancel(request, home)
            self.core.give_back_all(request)
            raise
        if isinstance(found, Message):
            return found
        raise found

    async def wait(self, future: Future[T]) -> T:
        """Wait for a future of the core's thread, and cancel it after an interrupt."""
        try:
            while True:
                try:
                    return future.result(LOOK_S)
                except TimeoutError:
                    # The future has failed with a TimeoutError, or has finished just now.
                    if future.done():
                        return future.result()
        except BaseException:
            future.cancel()
            raise


def _get(answer: SimpleQueue[T]) -> T:
    """Wait for a slow answer. Only the main thread wakes up in between, to handle interrupts."""
    while threading.current_thread() is threading.main_thread():
        with suppress(Empty):
            return answer.get(timeout=LOOK_S)
    return answer.get()


def run(call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that blocks the thread instead of waiting for an event loop."""
    try:
        call.send(None)
    except StopIteration as done:
        found: T = done.value
        return found
    raise RuntimeError(
        "a blocking call would have to wait for this thread's event loop: use `.aio` with `await`"
    )


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Convert a coroutine method to a blocking one."""

    @wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:  # noqa: ANN401 - of either front
        return run(method(self, *args, **kwargs))

    return call


def iterated(found: AsyncIterator[T]) -> Iterator[T]:
    """Iterate over an asynchronous generator that blocks the thread."""
    generator: Any = found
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
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:  # noqa: ANN401 - of either front
        yield from iterated(method(self, *args, **kwargs))

    shown = signature(method)
    returned = GenericAlias(Iterator, get_args(shown.return_annotation))
    vars(call)["__signature__"] = shown.replace(return_annotation=returned)  # for `help`
    return call
