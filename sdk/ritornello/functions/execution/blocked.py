"""Finds out what the tasks of a function wait for, besides events of their run.

asyncio has no public way to tell. A wrong guess costs a delay: see rule 9 of `Order`.
"""

import asyncio
import gc
from collections.abc import Callable, Iterable, Iterator
from inspect import isasyncgen, iscoroutine
from types import FrameType
from typing import Any

from ritornello.functions.core.waits import Outside

_LIBRARIES = ("asyncio", "anyio", "contextlib", "ritornello.")
_OF_ANYIO = frozenset(("acquire", "acquire_on_behalf_of", "wait", "receive", "send"))

IsOwn = Callable[[Any], bool]
"""Tells whether a future is an event or a task of the run."""


def outside_of(tasks: Iterable[asyncio.Task[Any]], is_own: IsOwn) -> tuple[Outside, str]:
    """Return the highest kind of wait among the tasks, and the line of one such wait."""
    found, line = Outside.NOTHING, ""
    for task in tasks:
        future = getattr(task, "_fut_waiter", None)
        if future is not None and _is_inside(future, is_own):
            continue
        frames = [*_frames_of(task)]
        outside = _outside_of(future, frames[-1] if frames else None, is_own)
        if outside > found:
            found, line = outside, _line_of(frames)
    return found, line


def _is_inside(future: Any, is_own: IsOwn) -> bool:  # noqa: ANN401 - any future
    if is_own(future):
        return True
    gathered = getattr(future, "_children", None)
    return bool(gathered) and all(one.done() or _is_inside(one, is_own) for one in gathered or ())


def _outside_of(future: Any, frame: FrameType | None, is_own: IsOwn) -> Outside:  # noqa: ANN401
    if future is None or frame is None:  # the task is ready to run
        return Outside.ANYTHING
    module, name = str(frame.f_globals.get("__name__")), frame.f_code.co_name
    is_anyio = module.startswith("anyio.")
    if module == "asyncio.taskgroups" or (is_anyio and name == "__aexit__"):
        return Outside.NOTHING
    if module == "asyncio.tasks" and name in {"_wait", "wait_for", "_cancel_and_wait"}:
        awaited = frame.f_locals.get("fs") or [frame.f_locals.get("fut")]
        if all(one is not None and (one.done() or _is_inside(one, is_own)) for one in awaited):
            return Outside.NOTHING
    callbacks = getattr(future, "_callbacks", None) or ()
    is_shield = any(getattr(one, "__qualname__", "").startswith("shield.") for one, _ in callbacks)
    is_lock = module in {"asyncio.locks", "asyncio.queues"} or (is_anyio and name in _OF_ANYIO)
    return Outside.LOCK if is_lock or is_shield else Outside.ANYTHING


def _frames_of(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """The frames of a task, from the outermost on."""
    awaited: Any = task.get_coro()
    while awaited is not None:
        frame = getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None)
        if frame is not None:
            yield frame
            awaited = awaited.cr_await if iscoroutine(awaited) else awaited.ag_await
        else:  # the awaitables of `anext` and `__await__` hide what they wrap
            inner = gc.get_referents(awaited)
            awaited = next((one for one in inner if isasyncgen(one) or iscoroutine(one)), None)


def _line_of(frames: list[FrameType]) -> str:
    """The innermost line that is not in asyncio or a similar library."""
    own = [one for one in frames if not str(one.f_globals.get("__name__")).startswith(_LIBRARIES)]
    return f"{own[-1].f_code.co_filename}:{own[-1].f_lineno}" if own else "an unknown line"
