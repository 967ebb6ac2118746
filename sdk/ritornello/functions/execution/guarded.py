"""Tells from the source whether a function holds something that it must release when it stops.

That only decides whether a waiting function may stay in memory. Without the source, it may not.
"""

import ast
import linecache
import time
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from ritornello.functions.execution.clean_ups import is_of_runtime
from ritornello.functions.execution.frames import first_line_of, line_of, place_of
from ritornello.functions.values.lambdas import codes_in

_HARMLESS = ("asyncio.timeout", "asyncio.TaskGroup")  # context managers that hold nothing
_STARTED_S = time.time()
# Errors that occur if the source has gone or changed
UNREADABLE = (OSError, SyntaxError, ValueError)


def is_guarded(frame: FrameType) -> bool:
    """Whether a frame of the user's code may have to clean up if it is interrupted."""
    if is_of_runtime(frame):
        return False
    file, line = line_of(frame)
    try:
        if not _has_source(place_of(frame)[0]):
            return True
        return _guarded_lines(file).get(line, 0) > first_line_of(frame)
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
    return {(code, code.co_linetable) for code in codes_in(module)}


def _guards(node: Any) -> bool:  # noqa: ANN401 - any node
    """Whether a node is a block that cleans up after an interruption."""
    if isinstance(node, ast.With | ast.AsyncWith):
        return not all(ast.unparse(manager).startswith(_HARMLESS) for manager in node.items)
    caught = [
        handler.type and ast.unparse(handler.type) for handler in getattr(node, "handlers", ())
    ]
    catches = any(
        not name or "BaseException" in name or "CancelledError" in name for name in caught
    )
    return catches or bool(getattr(node, "finalbody", ()))


@cache
def _guarded_lines(file: str) -> dict[int, int]:
    """The lines of a file that are in such blocks, with the first line of the innermost one."""
    blocks: list[Any] = [*filter(_guards, ast.walk(ast.parse(_source(file))))]
    return {
        line: block.lineno for block in blocks for line in range(block.lineno, block.end_lineno + 1)
    }
