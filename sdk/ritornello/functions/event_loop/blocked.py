"""Finds out what the tasks of a function wait for, besides events of their run.

asyncio has no public way to tell. A wrong guess costs a delay: see `core.leaving`.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any, NamedTuple

from ritornello.functions.core.interruptions import follows_cancel
from ritornello.functions.core.waits import Outside
from ritornello.functions.event_loop import internals
from ritornello.functions.execution.clean_ups import cleans_up
from ritornello.functions.execution.frames import (
    frames_of,
    handled_in,
    line_of,
    module_of,
)
from ritornello.runs.records import IO

_LIBRARIES = ("asyncio", "anyio", "contextlib", "ritornello.")

IsOwn = Callable[[Any], bool]
"""Tells whether a future is an event or a task of the run."""


def outside_of(tasks: Iterable[asyncio.Task[Any]], is_own: IsOwn) -> tuple[Outside, str]:
    """Return the highest kind of wait among the tasks, and the line of one such wait."""
    found, line = Outside.NOTHING, ""
    for task in tasks:
        future = internals.waiter_of(task)
        if future is not None and _is_inside(future, is_own):
            continue
        frames = [*frames_of(task)]
        outside = _outside_of(future, frames[-1] if frames else None, is_own)
        if outside > found:
            found, line = outside, _line_of(frames)
    return found, line


def _is_inside(future: object, is_own: IsOwn) -> bool:
    if is_own(future):
        return True
    gathered = internals.gathered_by(future)
    return bool(gathered) and all(one.done() or _is_inside(one, is_own) for one in gathered)


def _outside_of(future: object, frame: FrameType | None, is_own: IsOwn) -> Outside:
    if future is None or frame is None:  # the task is ready to run
        return Outside.ANYTHING
    if internals.is_in_task_group(frame):
        return Outside.NOTHING
    awaited = internals.awaited_in(frame)
    if awaited and all(one.done() or _is_inside(one, is_own) for one in awaited):
        return Outside.NOTHING
    if internals.is_in_lock(frame) or internals.is_shield(future):
        return Outside.LOCK
    return Outside.ANYTHING


class Blocked(NamedTuple):
    """A task that waits for something that is neither an operation nor another task."""

    task: asyncio.Task[Any]
    name: str  # of the wait, such as "asyncio.Event.wait"
    cleans_up: bool  # whether it is in an `except` block, or on the way out of any block


def blocked_from(
    tasks: list[Any], is_task: IsOwn, is_event: IsOwn, undoes: Callable[[Any], bool]
) -> Iterator[Blocked]:
    """Follow the waits of these tasks into the function's other tasks, to where they end.

    Leaves out tasks that undo their steps, and all that these wait for.
    """
    left, seen = tasks[::-1], set()
    while left:
        task = left.pop()
        future = internals.waiter_of(task)
        if future is None or future.done() or is_event(future) or task in seen:
            continue
        seen.add(task)
        frames = [*frames_of(task)]
        error = handled_in(task)
        if not frames or undoes(task) or follows_cancel(error):
            continue
        futures = future, *internals.awaited_in(frames[-1])
        awaited = [one for each in futures for one in _gathered_in(each)]
        own = [one for one in awaited if not one.done() and (is_task(one) or is_event(one))]
        left += reversed(own)
        if not own:
            is_tidy = error is not None or any(map(cleans_up, frames))
            yield Blocked(task, _name_of(future, frames[-1]), is_tidy)


def _gathered_in(future: object) -> list[Any]:
    gathered = internals.gathered_by(future)
    return [one for each in gathered for one in _gathered_in(each)] or [future]


def _name_of(future: object, frame: FrameType) -> str:
    if name := internals.name_of_wait(frame):
        return name
    return "a lock" if _outside_of(future, frame, bool) is Outside.LOCK else IO


def _line_of(frames: list[FrameType]) -> str:
    """The innermost line that is not in asyncio or a similar library."""
    own = [line_of(one) for one in frames if not module_of(one).startswith(_LIBRARIES)]
    return f"{own[-1].file}:{own[-1].number}" if own else "an unknown line"
