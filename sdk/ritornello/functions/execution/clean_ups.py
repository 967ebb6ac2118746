"""Finds out from the source whether a function cleans up, or would have to if it were stopped."""

import ast
import linecache
import time
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from ritornello.functions.execution.frames import (
    first_line_of,
    line_of,
    module_of,
    name_of,
    place_of,
)

# Sentry wraps each task in a `with`, which holds nothing but its scope and span.
_RUNTIME = ("asyncio.", "anyio.", "threading", "ritornello.", "sentry_sdk.integrations.asyncio")
_HARMLESS = ("asyncio.timeout", "asyncio.TaskGroup")  # context managers that hold nothing
_STARTED_S = time.time()
# The source has gone or changed, or Python 3.11 parses in two threads.
UNREADABLE = (OSError, SyntaxError, ValueError, SystemError)


def cleans_up(frame: FrameType) -> bool:
    """Whether a frame is in a `finally` block, or exits a context manager that is no task group."""
    if module_of(frame).startswith(_RUNTIME):
        return False
    file, line = line_of(frame)
    is_exit = name_of(frame) in {"__exit__", "__aexit__"}
    try:
        return is_exit or line in _lines(file, _finally)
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
        return _lines(file, _guarded).get(line, 0) > first_line_of(frame)
    except UNREADABLE:
        return True


def _has_source(code: CodeType) -> bool:
    """Whether `_source` has the code that runs."""
    file = code.co_filename
    if not _source(file):
        return False
    # The time also changes with a new owner, or with a hard link, such as an installer makes.
    return Path(file).stat().st_ctime <= _STARTED_S or (code, code.co_linetable) in _compiled(file)


@cache
def _source(file: str) -> str:
    return "".join(linecache.getlines(file))


@cache
def _compiled(file: str) -> set[tuple[CodeType, bytes]]:
    """All code in a file, with its line numbers."""
    module = compile(_source(file), file, "exec", dont_inherit=True)
    return {(one, one.co_linetable) for one in _nested_in(module)}


def _nested_in(code: CodeType) -> Iterator[CodeType]:
    for one in code.co_consts:
        if isinstance(one, CodeType):
            yield one
            yield from _nested_in(one)


def _guarded(node: Any) -> list[Any]:  # noqa: ANN401 - any node
    if isinstance(node, ast.With | ast.AsyncWith):
        return [] if all(ast.unparse(one).startswith(_HARMLESS) for one in node.items) else [node]
    caught = [one.type and ast.unparse(one.type) for one in getattr(node, "handlers", ())]
    catches = any(not one or "BaseException" in one or "CancelledError" in one for one in caught)
    return [node] if catches or _finally(node) else []


def _finally(node: ast.AST) -> list[Any]:
    return getattr(node, "finalbody", [])


@cache
def _lines(file: str, blocks_of: Callable[[ast.AST], list[Any]]) -> dict[int, int]:
    """The lines of a file that are in certain blocks, with the first line of the innermost one."""
    nodes = ast.walk(ast.parse(_source(file)))
    found = [one for node in nodes for one in blocks_of(node)]
    return {line: one.lineno for one in found for line in range(one.lineno, one.end_lineno + 1)}
