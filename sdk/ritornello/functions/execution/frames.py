"""Reads stack frames and suspended coroutines. No other module of functions looks into them.

Python promises the attributes of frames, but not what the garbage collector shows of a coroutine.
So a worker tries those functions when it starts: see `event_loop.probe`.
"""

import asyncio
import gc
import sys
from collections.abc import Iterator, Mapping
from inspect import CO_COROUTINE, isasyncgen, iscoroutine
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

_PACKAGE = str(Path(__file__).parents[2])
_ASYNCIO = str(Path(asyncio.__file__).parent)


class Line(NamedTuple):
    file: str
    number: int


# One frame


def module_of(frame: FrameType) -> str:
    """The name of the module, which tells the user's code from a library."""
    return str(frame.f_globals.get("__name__"))


def name_of(frame: FrameType) -> str:
    """The name of the function, such as `wait`."""
    return frame.f_code.co_name


def qualified_name_of(frame: FrameType) -> str:
    """The name of the function with its class, such as `Event.wait`."""
    return frame.f_code.co_qualname


def line_of(frame: FrameType) -> Line:
    """The current line, for messages and to find its block in the source."""
    return Line(frame.f_code.co_filename, frame.f_lineno)


def first_line_of(frame: FrameType) -> int:
    """Where the function begins. A block that begins before that is not its own."""
    return frame.f_code.co_firstlineno


def variables_of(frame: FrameType) -> Mapping[str, Any]:
    """The variables, such as arguments that a library does not pass on."""
    return frame.f_locals


def own_variables_of(frame: FrameType) -> dict[str, Any]:
    """The variables without those of an enclosing function, which may outlast the activation."""
    shared = frame.f_code.co_freevars
    return {name: value for name, value in frame.f_locals.copy().items() if name not in shared}


# The running task


def caller() -> FrameType:
    """The frame that has called the current function. Stand-ins treat their callers differently."""
    return sys._getframe(2)  # noqa: SLF001 - as `logging` does


def caller_of(frame: FrameType) -> FrameType | None:
    return frame.f_back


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


# Tasks that wait


def frames_of(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """The frames of a task, from the outermost one. `Task.get_stack` shows only that one."""
    return filter(None, map(_frame_of, _coroutines_of(task)))


def handled_in(task: asyncio.Task[Any]) -> BaseException | None:
    """Find the error in whose `except` or `finally` block a task waits.

    `sys.exception` knows only the running task. But the error is the last referent of a coroutine.
    """
    last = (gc.get_referents(one)[-1] for one in reversed([*_coroutines_of(task)]))
    return next((one for one in last if isinstance(one, BaseException)), None)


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


def _frame_of(coroutine: object) -> FrameType | None:
    return getattr(coroutine, "cr_frame", None) or getattr(coroutine, "ag_frame", None)
