"""Finds out what the tasks of a function wait for, besides events of their run.

asyncio has no public way to tell. A wrong guess costs a delay: see `core.suspension`.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any, NamedTuple

from ritornello.functions.core.interruptions import Cancelled, follows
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
    highest = Outside.NOTHING
    line = ""
    for task in tasks:
        future = internals.waiter_of(task)
        if future is not None and _is_inside(future, is_own):
            continue
        frames = [*frames_of(task)]
        outside = _outside_of(future, frames[-1] if frames else None, is_own)
        if outside > highest:
            highest = outside
            line = _line_of(frames)
    return highest, line


def _is_inside(future: object, is_own: IsOwn) -> bool:
    if is_own(future):
        return True
    gathered = internals.gathered_by(future)
    if not gathered:
        return False
    return all(child.done() or _is_inside(child, is_own) for child in gathered)


def _outside_of(future: object, frame: FrameType | None, is_own: IsOwn) -> Outside:
    if future is None or frame is None:  # the task is ready to run
        return Outside.ANYTHING

    # A wait for the function's own tasks does not count: each of them is inspected itself.
    if internals.is_in_task_group(frame):
        return Outside.NOTHING
    awaited = internals.awaited_in(frame)
    if awaited and all(child.done() or _is_inside(child, is_own) for child in awaited):
        return Outside.NOTHING

    if internals.is_in_lock(frame) or internals.is_shield(future):
        return Outside.LOCK
    return Outside.ANYTHING


class Blocked(NamedTuple):
    """A task that waits for something that is neither an operation nor another task."""

    task: asyncio.Task[Any]
    name: str  # the name of the wait, such as "asyncio.Event.wait"
    cleans_up: bool  # whether the task is in an `except` block, or on the way out of any block


def blocked_from(
    tasks: list[Any], is_task: IsOwn, is_event: IsOwn, undoes: Callable[[Any], bool]
) -> Iterator[Blocked]:
    """Follow the waits of these tasks into the function's other tasks, to where they end.

    Leaves out tasks that undo their steps, and all that these wait for.
    """
    pending = tasks[::-1]
    seen = set()
    while pending:
        task = pending.pop()
        future = internals.waiter_of(task)
        if future is None or future.done() or is_event(future) or task in seen:
            continue
        seen.add(task)

        frames = [*frames_of(task)]
        error = handled_in(task)
        if not frames or undoes(task) or follows(error, Cancelled):
            continue

        # A task is blocked only if it waits for no other task or event of the run.
        futures = future, *internals.awaited_in(frames[-1])
        awaited = [leaf for outer in futures for leaf in _gathered_in(outer)]
        unfinished = [leaf for leaf in awaited if not leaf.done()]
        inside = [leaf for leaf in unfinished if is_task(leaf) or is_event(leaf)]
        pending += reversed(inside)
        if not inside:
            is_tidy = error is not None or any(map(cleans_up, frames))
            yield Blocked(task, _name_of(future, frames[-1]), is_tidy)


def _gathered_in(future: object) -> list[Any]:
    gathered = internals.gathered_by(future)
    if not gathered:
        return [future]
    return [leaf for child in gathered for leaf in _gathered_in(child)]


def _name_of(future: object, frame: FrameType) -> str:
    if name := internals.name_of_wait(frame):
        return name
    return "a lock" if _outside_of(future, frame, bool) is Outside.LOCK else IO


def _line_of(frames: list[FrameType]) -> str:
    """The innermost line that is not in asyncio or a similar library."""
    lines = [line_of(frame) for frame in frames if not module_of(frame).startswith(_LIBRARIES)]
    return f"{lines[-1].file}:{lines[-1].number}" if lines else "an unknown line"
