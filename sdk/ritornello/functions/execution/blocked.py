"""Finds out what the tasks of a function wait for, besides events of their run.

asyncio has no public way to tell. A wrong guess costs a delay: see `core.leaving`.
"""

import ast
import asyncio
import gc
import linecache
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from inspect import CO_COROUTINE, isasyncgen, iscoroutine
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from ritornello.functions.core.interruptions import follows_cancel
from ritornello.functions.core.waits import Outside
from ritornello.runs.records import IO

_PACKAGE = str(Path(__file__).parents[2])
_ASYNCIO = str(Path(asyncio.__file__).parent)
_LIBRARIES = ("asyncio", "anyio", "contextlib", "ritornello.")
_RUNTIME = ("asyncio.", "anyio.", "threading", "ritornello.")
_HARMLESS = ("asyncio.timeout", "asyncio.TaskGroup")  # context managers that hold nothing
_STARTED_S = time.time()
# The source has gone or changed, or Python 3.11 parses in two threads.
_UNREADABLE = (OSError, SyntaxError, ValueError, SystemError)
_OF_LOCKS = frozenset(("asyncio.locks", "asyncio.queues"))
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
        frames = [*frames_of(task)]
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
    awaited = _awaited_in(frame)
    if awaited and all(one.done() or _is_inside(one, is_own) for one in awaited):
        return Outside.NOTHING
    callbacks = getattr(future, "_callbacks", None) or ()
    is_shield = any(getattr(one, "__qualname__", "").startswith("shield.") for one, _ in callbacks)
    is_lock = module in _OF_LOCKS or (is_anyio and name in _OF_ANYIO)
    return Outside.LOCK if is_lock or is_shield else Outside.ANYTHING


def _awaited_in(frame: FrameType) -> list[Any]:
    """The futures that a frame waits for, if it is of `wait`, of `wait_for` or of a task group."""
    module, name = str(frame.f_globals.get("__name__")), frame.f_code.co_name
    if module == "asyncio.tasks" and name in {"_wait", "wait_for", "_cancel_and_wait"}:
        found = frame.f_locals.get("fs") or [frame.f_locals.get("fut")]
        return [*filter(asyncio.isfuture, found)]
    if module == "asyncio.taskgroups" or (module.startswith("anyio.") and name == "__aexit__"):
        return [*getattr(frame.f_locals.get("self"), "_tasks", ())]
    return []


def is_in_wait(task: asyncio.Task[Any], awaited: asyncio.Task[Any]) -> bool:
    frames = [*frames_of(task)][-1:]
    waits = [one for one in frames if one.f_code is vars(asyncio.tasks)["_wait"].__code__]
    return any(awaited in one.f_locals["fs"] for one in waits)


def handles_cancel(task: asyncio.Task[Any]) -> bool:
    """Whether a task waits in an `except` or `finally` block, after `Cancelled`."""
    return follows_cancel(_handled_in([*_coroutines_of(task)]))


def cleans_up(frame: FrameType) -> bool:
    """Whether a frame is in a `finally` block, or exits a context manager that is no task group."""
    code = frame.f_code
    if str(frame.f_globals.get("__name__")).startswith(_RUNTIME):
        return False
    is_exit = code.co_name in {"__exit__", "__aexit__"}
    try:
        return is_exit or frame.f_lineno in _lines(code.co_filename, _finally)
    except _UNREADABLE:
        return False


def is_guarded(frame: FrameType) -> bool:
    """Whether a frame of the user's code may have to clean up if it is interrupted."""
    if str(frame.f_globals.get("__name__")).startswith(_RUNTIME):
        return False
    file, top, line = frame.f_code.co_filename, frame.f_code.co_firstlineno, frame.f_lineno
    try:
        if Path(file).stat().st_ctime > _STARTED_S or not linecache.getlines(file):
            return True  # the file may not have the code that runs
        return _lines(file, _guarded).get(line, 0) > top
    except _UNREADABLE:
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
        future = getattr(task, "_fut_waiter", None)
        if future is None or future.done() or is_event(future) or task in seen:
            continue
        seen.add(task)
        coroutines = [*_coroutines_of(task)]
        frame = _frame_of(coroutines[-1]) if coroutines else None
        error = _handled_in(coroutines)
        if frame is None or undoes(task) or follows_cancel(error):
            continue
        awaited = [one for each in (future, *_awaited_in(frame)) for one in _gathered_in(each)]
        own = [one for one in awaited if not one.done() and (is_task(one) or is_event(one))]
        left += reversed(own)
        if not own:
            is_tidy = error is not None or any(map(cleans_up, frames_of(task)))
            yield Blocked(task, _name_of(future, frame), is_tidy)


def _gathered_in(future: Any) -> list[Any]:  # noqa: ANN401 - any future
    gathered = getattr(future, "_children", ())
    return [one for each in gathered for one in _gathered_in(each)] or [future]


def _name_of(future: object, frame: FrameType) -> str:
    module, name = frame.f_globals.get("__name__"), frame.f_code.co_qualname
    if module in _OF_LOCKS or (module, name) == ("asyncio.tasks", "sleep"):
        return f"asyncio.{name}"
    return "a lock" if _outside_of(future, frame, bool) is Outside.LOCK else IO


def _handled_in(coroutines: list[Any]) -> BaseException | None:
    """Find the error that a task handles. It is the last referent of its coroutine."""
    last = (gc.get_referents(one)[-1] for one in reversed(coroutines))
    return next((one for one in last if isinstance(one, BaseException)), None)


def _frame_of(coroutine: object) -> FrameType | None:
    return getattr(coroutine, "cr_frame", None) or getattr(coroutine, "ag_frame", None)


def callers() -> Iterator[FrameType]:
    """Find the user's frames in the current task, from the innermost one."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - as `traceback` does
    while frame is not None:
        code = frame.f_code
        if not code.co_filename.startswith((_PACKAGE, _ASYNCIO)):
            yield frame
        elif code.co_filename.startswith(_ASYNCIO) and not code.co_flags & CO_COROUTINE:
            return  # the event loop
        frame = frame.f_back


def frames_of(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    return filter(None, map(_frame_of, _coroutines_of(task)))


def _coroutines_of(task: asyncio.Task[Any]) -> Iterator[Any]:
    """The coroutines and async generators of a task, from the outermost on."""
    awaited: Any = task.get_coro()
    while awaited is not None:
        if _frame_of(awaited) is not None:
            yield awaited
            awaited = awaited.cr_await if iscoroutine(awaited) else awaited.ag_await
        else:  # the awaitables of `anext` and `__await__` hide what they wrap
            inner = gc.get_referents(awaited)
            awaited = next((one for one in inner if isasyncgen(one) or iscoroutine(one)), None)


def _line_of(frames: list[FrameType]) -> str:
    """The innermost line that is not in asyncio or a similar library."""
    own = [one for one in frames if not str(one.f_globals.get("__name__")).startswith(_LIBRARIES)]
    return f"{own[-1].f_code.co_filename}:{own[-1].f_lineno}" if own else "an unknown line"
