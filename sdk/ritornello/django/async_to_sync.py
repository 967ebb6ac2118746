"""Lets a coroutine find the transactions of the thread that waits for it in `async_to_sync`.

Django shows a connection only to its own thread, and asgiref has no hook. Asking the waiting thread
would block the event loop, and could find a transaction that another task has opened there.
"""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import wraps
from typing import Any

from asgiref.sync import AsyncToSync
from django.db import connections

from ritornello.django.internals import connections_of_thread, count_program_blocks

_of_callers: ContextVar[Sequence[str]] = ContextVar("ritornello_atomic_aliases", default=())


def aliases_in_atomic() -> list[str]:
    """The databases whose `atomic` blocks enclose this code. Ignores a test's transaction."""
    opened = [*connections.all(initialized_only=True), *connections_of_thread()]
    own_aliases = [
        connection.alias
        for connection in opened
        if connection.in_atomic_block and count_program_blocks(connection)
    ]
    return [*_of_callers.get(), *own_aliases]


def watch_async_to_sync() -> None:
    """Call this once."""
    call: Callable[..., Any] = AsyncToSync.__call__

    @wraps(call)
    def call_with_aliases(self: Any, /, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - any call
        aliases = aliases_in_atomic()
        token = _of_callers.set(aliases)
        try:
            return call(self, *args, **kwargs)
        finally:
            aliases.clear()  # a task may outlive the call, with a copy of the context
            _of_callers.reset(token)

    AsyncToSync.__call__ = call_with_aliases  # type: ignore[assignment]
