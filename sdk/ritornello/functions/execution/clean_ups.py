"""Finds out from the source whether a function cleans up, or would have to if it were stopped."""

import ast
import asyncio
import linecache
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from contextvars import Context, ContextVar
from functools import cache
from itertools import starmap
from pathlib import Path
from traceback import walk_tb
from types import CodeType, FrameType
from typing import Any, NamedTuple

from ritornello.functions.execution.frames import (
    Line,
    callers,
    first_line_of,
    line_of,
    module_of,
    name_of,
    place_of,
    stack_of_task,
)

# Sentry wraps each task in a `with`, which holds nothing but its scope and span.
_RUNTIME = ("asyncio.", "anyio.", "threading", "ritornello.", "sentry_sdk.integrations.asyncio")
_HARMLESS = ("asyncio.timeout", "asyncio.TaskGroup")  # context managers that hold nothing
_EXITS = ("__exit__", "__aexit__")
_LOOPS = ast.For, ast.AsyncFor, ast.While
_COMPREHENSIONS = ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp
_STARTED_S = time.time()
# Errors that occur if the source has gone or changed, or if Python 3.11 parses in two threads
UNREADABLE = (OSError, SyntaxError, ValueError, SystemError)


class FinallyBlock(NamedTuple):
    """A `finally` block that has created a task."""

    owner: asyncio.Task[Any]  # executes the block
    line: Line


# The block that has created the current task, or one of its ancestors
created_in: ContextVar[FinallyBlock | None] = ContextVar("created_in", default=None)


def cleans_up(frame: FrameType) -> bool:
    """Whether a frame is in a `finally` block, or exits a context manager that is no task group."""
    if module_of(frame).startswith(_RUNTIME):
        return False
    file, line = line_of(frame)
    is_exit = name_of(frame) in _EXITS
    try:
        return is_exit or line in _lines(file, _finally)
    except UNREADABLE:
        return False


def pass_on_finally(context: Context) -> None:
    """If the caller is in a `finally` block, note that in the context of its new task."""
    frame = next(filter(_is_in_finally, callers()), None)
    if frame is not None and (owner := asyncio.current_task()) is not None:
        context.run(created_in.set, FinallyBlock(owner, line_of(frame)))


def works_for_finally() -> bool:
    """Whether the caller is in a `finally` block, or in a task of a block that still runs.

    A task that outlives its block may loop for ever, so a cancellation must reach it.
    """
    return any(map(_is_in_finally, _callers_with_block()))


def place_in_finally() -> Hashable | None:
    """Identify a call for which `works_for_finally` is true. None if the cleanup itself may loop.

    So a task that reaches the same place twice has left the block, and entered it again.
    """
    frames = _callers_with_block()
    is_inside = False
    try:
        for frame in reversed(frames):
            file, line = line_of(frame)
            is_inside = is_inside or name_of(frame) in _EXITS  # an `ExitStack` loops
            if is_inside and (not _source(file) or line in _lines(file, _loops)):
                return None
            if _is_in_finally(frame):
                is_inside = True
                if line in _lines(file, _loops_in_finally):
                    return None
    except UNREADABLE:
        return None
    return tuple(map(place_of, frames))


def _callers_with_block() -> list[FrameType]:
    frames = callers()
    if (block := created_in.get()) is not None:
        frames += stack_of_task(block.owner, threading.get_ident())
    return frames


def is_from_finally(error: BaseException) -> bool:
    """Whether a `finally` block has raised an error. False for one that it has only let pass."""
    return any(starmap(_is_in_finally, walk_tb(error.__traceback__)))


def _is_in_finally(frame: FrameType, earlier_line: int | None = None) -> bool:
    """Whether a frame is, or was, certainly in a `finally` block of its own function."""
    if module_of(frame).startswith(_RUNTIME):
        return False
    file, line = line_of(frame)
    line = earlier_line or line
    try:
        is_inside = _lines(file, _finally).get(line, 0) > first_line_of(frame)
        return is_inside and _has_source(place_of(frame)[0])
    except UNREADABLE:
        return False


def is_guarded(frame: FrameType) -> bool:
    """Whether a frame of the user's code may have to clean up if it is interrupted."""
    if module_of(frame).startswith(_RUNTIME):
        return False
    file, line = line_of(frame)
    try:
        if not _has_source(place_of(frame)[0]):
            return True
        return _lines(file, _guarding_blocks).get(line, 0) > first_line_of(frame)
    except UNREADABLE:
        return True


def _has_source(code: CodeType) -> bool:
    """Whether `_source` has the code that runs."""
    file = code.co_filename
    if not _source(file):
        return False
    # A file's ctime also changes with a new owner or an installer's hard link. So compare the code.
    return Path(file).stat().st_ctime <= _STARTED_S or (code, code.co_linetable) in _compiled(file)


@cache
def _source(file: str) -> str:
    return "".join(linecache.getlines(file))


@cache
def _compiled(file: str) -> set[tuple[CodeType, bytes]]:
    """All code in a file, with its line numbers."""
    module = compile(_source(file), file, "exec", dont_inherit=True)
    return {(code, code.co_linetable) for code in _nested_in(module)}


def _nested_in(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested_in(constant)


def _guarding_blocks(node: Any) -> list[Any]:  # noqa: ANN401 - any node
    """Return the node in a list if it is a block that cleans up after an interruption."""
    if isinstance(node, ast.With | ast.AsyncWith):
        return (
            []
            if all(ast.unparse(manager).startswith(_HARMLESS) for manager in node.items)
            else [node]
        )
    caught = [
        handler.type and ast.unparse(handler.type) for handler in getattr(node, "handlers", ())
    ]
    catches = any(
        not name or "BaseException" in name or "CancelledError" in name for name in caught
    )
    return [node] if catches or _finally(node) else []


def _finally(node: ast.AST) -> list[Any]:
    definitions = ast.FunctionDef, ast.AsyncFunctionDef  # their bodies can run anywhere
    return [part for part in getattr(node, "finalbody", ()) if not isinstance(part, definitions)]


def _loops(node: ast.AST) -> list[Any]:
    if isinstance(node, _COMPREHENSIONS):
        may_have_steps = any(isinstance(part, ast.Call | ast.Await) for part in ast.walk(node))
        return [node] if may_have_steps else []

    # `map` loops without a frame, in the call that consumes it.
    has_map = any(
        getattr(part, "id", getattr(part, "attr", "")) in {"map", "starmap"}
        for part in (ast.walk(node) if isinstance(node, ast.Call | ast.List) else ())
    )
    return [node] if has_map or isinstance(node, _LOOPS) else []


def _loops_in_finally(node: ast.AST) -> list[Any]:
    return [loop for part in _finally(node) for inner in ast.walk(part) for loop in _loops(inner)]


@cache
def _lines(file: str, blocks_of: Callable[[ast.AST], list[Any]]) -> dict[int, int]:
    """The lines of a file that are in certain blocks, with the first line of the innermost one."""
    nodes = ast.walk(ast.parse(_source(file)))
    blocks = [block for node in nodes for block in blocks_of(node)]
    return {
        line: block.lineno for block in blocks for line in range(block.lineno, block.end_lineno + 1)
    }
