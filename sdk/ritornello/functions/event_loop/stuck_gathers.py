"""Ends a deadlock that unloading a run can cause.

A `gather` with `return_exceptions` waits for the `finally` blocks of its cancelled tasks. Such a
block may need a lock or an event that the parent gives only after the `gather`.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

from ritornello.functions.event_loop import internals
from ritornello.functions.event_loop.blocked import blocked_from
from ritornello.functions.execution.frames import frames_of, handled_in

_CHECK_S = 1.0  # cleanups that make no progress between two checks count as stuck


def watch_gathers(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Let these tasks leave their current `gather` if its cleanups wait for a lock or an event."""
    for task in tasks:
        future = internals.waiter_of(task)
        if future is not None and internals.gathered_by(future):
            _check_later(task, future, set())


def _check_later(parent: asyncio.Task[Any], gather: asyncio.Future[Any], waits: set[Any]) -> None:
    timer = parent.get_loop().call_later(_CHECK_S, _check, parent, gather, waits)
    gather.add_done_callback(lambda _: timer.cancel())


def _check(parent: asyncio.Task[Any], gather: asyncio.Future[Any], before: set[Any]) -> None:
    """`before` has the futures that the cleanups awaited at the previous check."""
    if internals.waiter_of(parent) is not gather or not internals.is_attached(parent):
        return

    cleanups = [
        blocked.task
        for blocked in blocked_from([parent], _is_task, _never, _never)
        if isinstance(handled_in(blocked.task), asyncio.CancelledError)
    ]
    if not cleanups:
        return

    waits = set(map(internals.waiter_of, cleanups))
    if waits == before and all(map(_is_in_lock, cleanups)):
        gather.add_done_callback(asyncio.Future.exception)  # otherwise asyncio logs the error
        internals.raise_soon(parent, asyncio.CancelledError())
    else:
        _check_later(parent, gather, waits)


def _is_in_lock(task: asyncio.Task[Any]) -> bool:
    frames = [*frames_of(task)]
    return internals.is_in_lock(frames[-1]) and not any(map(internals.is_in_socket, frames))


def _is_task(future: object) -> bool:
    return isinstance(future, asyncio.Task)


def _never(_: object) -> bool:
    return False
