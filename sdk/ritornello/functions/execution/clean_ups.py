"""Finds out from the source whether a function cleans up, or would have to if it were stopped."""

import ast
import linecache
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

from ritornello.functions.execution.frames import first_line_of, line_of, module_of, name_of

_RUNTIME = ("asyncio.", "anyio.", "threading", "ritornello.")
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
        if Path(file).stat().st_ctime > _STARTED_S or not linecache.getlines(file):
            return True  # the file may not have the code that runs
        return _lines(file, _guarded).get(line, 0) > first_line_of(frame)
    except UNREADABLE:
        return True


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
    nodes = ast.walk(ast.parse("".join(linecache.getlines(file))))
    found = [one for node in nodes for one in blocks_of(node)]
    return {line: one.lineno for one in found for line in range(one.lineno, one.end_lineno + 1)}
