"""Reads stack frames and suspended coroutines. No other module of functions looks into them.

Python promises the attributes of frames, but not what the garbage collector shows of a coroutine.
So a worker tries those functions when it starts: see `event_loop.probe`.
"""

import asyncio
import gc
import os
import sys
from collections.abc import Coroutine, Iterable, Iterator, Mapping
from inspect import (
    CO_ASYNC_GENERATOR,
    CO_COROUTINE,
    CO_OPTIMIZED,
    CORO_CREATED,
    getcoroutinestate,
    isasyncgen,
    iscoroutine,
)
from itertools import chain
from pathlib import Path
from types import CodeType, CoroutineType, FrameType
from typing import Any, NamedTuple

from ritornello.sessions.bridge import running_loop

_RUNTIME = f"{Path(__file__).parents[2]}{os.sep}", f"{Path(asyncio.__file__).parent}{os.sep}"
_ENTRANCES = frozenset(("Activation.execute", "_call", "Handle._run"))
_THREAD_ENTRANCES = frozenset(
    (
        "Activation.execute",
        "handle_for.<locals>.handle_sync",
        "batch_handler_for.<locals>.handle_sync",
    )
)
_AWAITS = CO_COROUTINE | CO_ASYNC_GENERATOR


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
    """The function's first line. A block that begins earlier belongs to enclosing code."""
    return frame.f_code.co_firstlineno


def variables_of(frame: FrameType) -> Mapping[str, Any]:
    """The variables, such as arguments that a library does not pass on."""
    return frame.f_locals


def globals_of(frame: FrameType) -> Mapping[str, Any]:
    return frame.f_globals


def is_function(code: CodeType) -> bool:
    """Whether code is that of a function, and not of a module or a class."""
    return bool(code.co_flags & CO_OPTIMIZED)


def place_of(frame: FrameType) -> tuple[CodeType, int]:
    """The code, and the offset of its current instruction, to find out what can follow."""
    return frame.f_code, frame.f_lasti


def is_of_program(frame: FrameType, package: str) -> bool:
    """Whether a frame is of this package, or of code that is not installed."""
    frame_package = package_of(frame)
    if frame_package == "ritornello" or frame_package in sys.stdlib_module_names:
        return False
    return frame_package == package or "-packages" not in frame.f_code.co_filename


def package_of(frame: FrameType) -> str:
    return module_of(frame).partition(".")[0]


def way_of(error: BaseException) -> Iterator[tuple[FrameType, int]]:
    """The frames that an error has passed, each with the offset at which the error arose there."""
    entry = error.__traceback__
    while entry is not None:
        yield entry.tb_frame, entry.tb_lasti
        entry = entry.tb_next


# The running task


def caller() -> FrameType:
    """The frame that has called the current function. Stand-ins treat their callers differently."""
    return sys._getframe(2)  # `logging` uses it too


def caller_of(frame: FrameType) -> FrameType | None:
    return frame.f_back


def callers(innermost: FrameType | None = None) -> list[FrameType]:
    """Find the user's frames in the current task, from the innermost one.

    The stack goes on beyond the function and its task, into whatever has started the worker.
    """
    frames = []
    frame: FrameType | None = innermost or sys._getframe(1)  # `traceback` uses it too
    while frame is not None:
        code = frame.f_code
        if not code.co_filename.startswith(_RUNTIME):
            frames.append(frame)
        elif code.co_qualname in _ENTRANCES:
            break

        back = frame.f_back
        # Finding the task is slow, so do it only for a coroutine that no other coroutine awaits.
        may_begin = code.co_flags & _AWAITS and not (back and back.f_code.co_flags & _AWAITS)
        frame = None if may_begin and _begins_task(frame) else back
    return frames


def callers_of_greenlet() -> list[FrameType]:
    """Continue `callers` beyond a greenlet, in which SQLAlchemy works for a task of asyncio."""
    greenlet = sys.modules.get("greenlet")
    parent = None if greenlet is None else greenlet.getcurrent().parent
    if parent is None or parent.gr_frame is None or running_loop() is None:
        return []
    return callers(parent.gr_frame)


def _begins_task(frame: FrameType) -> bool:
    task = None if running_loop() is None else asyncio.current_task()
    return task is not None and _frame_of(task.get_coro()) is frame


def calls_in(work: object) -> list[Coroutine[Any, Any, Any]]:
    """An unstarted coroutine and the coroutines among its arguments, as in `wait_for(call)`."""
    if type(work) is not CoroutineType or getcoroutinestate(work) != CORO_CREATED:
        return []
    wrapped = [argument for argument in gc.get_referents(work) if type(argument) is CoroutineType]
    return [work, *chain.from_iterable(map(calls_in, wrapped))] if wrapped else [work]


# Other threads


def stack_of_thread(thread: int) -> list[FrameType]:
    """The frames of a thread from the innermost one, up to the worker's call of the user's code."""
    frames = []
    frame = sys._current_frames().get(thread)  # `faulthandler` reads the same frames
    while frame is not None and frame.f_code.co_qualname not in _THREAD_ENTRANCES:
        frames.append(frame)
        frame = frame.f_back
    return frames


def stack_of_task(task: asyncio.Task[Any], thread: int) -> list[FrameType]:
    """The frames of a task from the innermost one, also if it blocks its event loop's thread."""
    waiting = [*frames_of(task)]
    running = stack_of_thread(thread)
    if waiting and waiting[0] in running:
        return running[: running.index(waiting[0]) + 1]
    return waiting[::-1]


# Tasks that wait


def frames_of(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """All frames of a task, outermost first. `Task.get_stack` shows only the outermost."""
    return filter(None, map(_frame_of, _coroutines_of(task)))


def handled_in(task: asyncio.Task[Any]) -> BaseException | None:
    """Find the error in whose `except` or `finally` block a task waits.

    `sys.exception` knows only the running task. But the error is the last referent of a coroutine.
    """
    return next(_handled_in(reversed([*_coroutines_of(task)])), None)


def handled_by_callers() -> Iterator[BaseException]:
    """All such errors of the running task, in which `sys.exception` may miss them."""
    return _handled_in(filter(None, [frame.f_generator for frame in callers()]))


def _handled_in(coroutines: Iterable[object]) -> Iterator[BaseException]:
    referents = (gc.get_referents(coroutine)[-1] for coroutine in coroutines)
    return (referent for referent in referents if isinstance(referent, BaseException))


def _coroutines_of(task: asyncio.Task[Any]) -> Iterator[Any]:
    """The coroutines and async generators of a task, from the outermost on."""
    awaited: Any = task.get_coro()
    while awaited is not None:
        if _frame_of(awaited) is not None:
            yield awaited
            awaited = awaited.cr_await if iscoroutine(awaited) else awaited.ag_await
        else:  # the awaitables of `anext` and `__await__` hide what they wrap
            inner = gc.get_referents(awaited)
            awaited = next(
                (referent for referent in inner if isasyncgen(referent) or iscoroutine(referent)),
                None,
            )


def _frame_of(coroutine: object) -> FrameType | None:
    return getattr(coroutine, "cr_frame", None) or getattr(coroutine, "ag_frame", None)
