"""Tells whether a function is cleaning up: in a `finally` block, or exiting a context manager.

A cancellation does not interrupt that. `Task.is_undoing` covers `except` blocks.
"""

import asyncio
import dis
import threading
from collections.abc import Hashable
from contextvars import Context, ContextVar, copy_context
from types import FrameType
from typing import Any, NamedTuple

from ritornello.functions.core.interruptions import Cancelled
from ritornello.functions.execution.blocks import blocks_of
from ritornello.functions.execution.frames import (
    Line,
    callers,
    globals_of,
    line_of,
    module_of,
    name_of,
    place_of,
    stack_of_task,
    way_of,
)

# Sentry wraps each task in a `with`, which holds nothing but its scope and span.
_RUNTIME = ("asyncio.", "anyio.", "threading", "ritornello.", "sentry_sdk.integrations.asyncio")
_EXITS = ("__exit__", "__aexit__")
_HANDLER = dis.opmap["PUSH_EXC_INFO"]  # begins each handler, so code without it has no `finally`


class CleanUp(NamedTuple):
    """A cleanup that has created a task."""

    owner: asyncio.Task[Any]  # executes the cleanup
    line: Line


# The cleanup that has created the current task, or one of its ancestors
created_in: ContextVar[CleanUp | None] = ContextVar("created_in", default=None)


def is_of_runtime(frame: FrameType) -> bool:
    return module_of(frame).startswith(_RUNTIME)


def cleans_up(frame: FrameType, earlier_offset: int | None = None) -> bool:
    """Whether a frame is, or was, in a `finally` block, or exits a context manager."""
    code, offset = place_of(frame)
    if name_of(frame) not in _EXITS:
        if _HANDLER not in code.co_code:
            return False
        if not blocks_of(code).is_in_finally(earlier_offset or offset):
            return False
    return not is_of_runtime(frame)


def may_clean_up(frame: FrameType) -> bool:
    """Whether an interruption of a frame could skip a cleanup."""
    code, offset = place_of(frame)
    if _HANDLER not in code.co_code and name_of(frame) not in _EXITS:
        return False
    return cleans_up(frame) or (not is_of_runtime(frame) and blocks_of(code).is_in_try(offset))


def context_for_task(creator: FrameType) -> Context:
    """Copy the context for a new task. If the task's creator cleans up, note that there."""
    context = copy_context()
    for frame in callers(creator):
        if cleans_up(frame) and (owner := asyncio.current_task()) is not None:
            context.run(created_in.set, CleanUp(owner, line_of(frame)))
            break
    return context


def works_for_clean_up(innermost: FrameType | None = None) -> bool:
    """Whether the caller cleans up, or is in a task of a cleanup that still runs.

    A task that outlives its block may loop for ever, so a cancellation must reach it.
    """
    return any(map(cleans_up, _callers_with_owner(innermost)))


def place_in_clean_up() -> Hashable | None:
    """Identify a call for which `works_for_clean_up` is true. None if the cleanup itself may loop.

    So a task that reaches the same place twice has left the block, and entered it again.
    """
    frames = _callers_with_owner()
    is_inside = False
    for frame in reversed(frames):
        code, offset = place_of(frame)
        is_inside = is_inside or name_of(frame) in _EXITS  # an `ExitStack` loops
        if is_inside and blocks_of(code).may_repeat(offset):
            return None
        if not is_inside and cleans_up(frame):
            is_inside = True
            if blocks_of(code).may_repeat(offset, within_finally=True):
                return None
    return tuple(map(place_of, frames))


def _callers_with_owner(innermost: FrameType | None = None) -> list[FrameType]:
    frames = callers(innermost)
    if (clean_up := created_in.get()) is not None:
        frames += stack_of_task(clean_up.owner, threading.get_ident())
    return frames


def is_from_clean_up(error: BaseException) -> bool:
    """Whether a cleanup has raised an error. False for one that it has only let pass."""
    return any(cleans_up(frame, offset) for frame, offset in way_of(error))


def has_passed_cancel_handler(error: BaseException) -> bool:
    """Whether an error has left a `try` that may have an `except Cancelled`."""
    return any(_may_catch_at(frame, offset, Cancelled) for frame, offset in way_of(error))


def may_catch(kind: type[BaseException]) -> bool:
    """Whether the caller is in a `try` that may have an `except` with this very class."""
    return any(_may_catch_at(frame, place_of(frame)[1], kind) for frame in callers())


def _may_catch_at(frame: FrameType, offset: int, kind: type[BaseException]) -> bool:
    if module_of(frame) == "contextlib":  # it names RuntimeError only to raise it again
        return False
    code, _ = place_of(frame)
    if is_of_runtime(frame) or not blocks_of(code).is_in_try(offset):
        return False
    aliases = (globals_of(frame).get(name) is kind for name in code.co_names)
    return kind.__name__ in (*code.co_names, *code.co_freevars) or any(aliases)
