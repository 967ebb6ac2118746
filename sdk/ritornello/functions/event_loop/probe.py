"""Checks that this Python has what `internals` and `frames` use.

A private field that is gone would look like an empty one. Then a run could miss an error or a
cancellation, and nothing would say so.
"""

import asyncio
import platform
from asyncio.tasks import Task, gather, shield  # imported early: a test may mock them later
from collections.abc import AsyncGenerator
from functools import reduce
from typing import Any

from ritornello.errors import RitornelloError
from ritornello.functions.event_loop import internals
from ritornello.functions.execution.frames import caller, frames_of, handled_in, name_of


async def check_python() -> None:
    """Raise `RitornelloError` unless `async def` functions can run on the current event loop."""
    try:
        _check_names()
        _check_futures()
        await _check_tasks()
    except Exception as error:
        raise RitornelloError(
            "this release of Ritornello cannot run `async def` functions on Python "
            f"{platform.python_version()}, because its asyncio has changed ({error}). Upgrade "
            "Ritornello, use an earlier Python, or remove libraries that patch asyncio"
        ) from error


def _expect(subject: str, actual: object, expected: object = True) -> None:  # noqa: FBT002 - a value
    if actual != expected:
        raise LookupError(f"cannot find {subject}")


def _check_names() -> None:
    for name, expected in internals.EXPECTED_NAMES.items():
        function = reduce(getattr, name.split("."), asyncio)
        # Skip a function that a tracer or a mock has replaced.
        if getattr(function, "__globals__", {}).get("__name__", "").startswith("asyncio."):
            code = function.__code__
            missing = expected - {*code.co_varnames, *code.co_cellvars, *code.co_names}
            _expect(f"{', '.join(sorted(missing))} in asyncio.{name}", not missing)


def _check_futures() -> None:
    future: Any = asyncio.get_running_loop().create_future()
    _expect("the futures of a gather", [*internals.gathered_by(gather(future))], [future])
    _expect("the callback of a shield", internals.is_shield(shield(future)))
    future.set_result(None)

    outer: set[object] = set()
    future.cancelled = lambda: outer.add(internals.outer_future_in(caller()))
    _expect("the gather around a future", {gather(future)}, outer)
    del future.cancelled

    if make_eager := getattr(asyncio, "create_eager_task_factory", None):
        _expect("the code of an eager task factory", internals.is_eager(make_eager(Task)))


async def _check_tasks() -> None:
    loop = asyncio.get_running_loop()
    has_begun = loop.create_future()
    endless = loop.create_future()
    error = LookupError()

    async def inner() -> AsyncGenerator[None]:
        has_begun.set_result(None)
        yield await endless

    async def outer() -> None:
        try:
            raise error
        except LookupError:
            await anext(inner())

    _expect("the current task", asyncio.current_task() is not None)
    closing = inner().aclose()
    await closing
    _expect("the closing of a generator", internals.closes_generator(closing))

    task = Task(outer(), loop=loop)  # a task factory might wrap it, or report its error
    try:
        await has_begun
        _expect("the future that a task awaits", internals.waiter_of(task), endless)
        _expect("the callback that wakes a task", internals.is_attached(task))
        _expect("the tasks that await a future", internals.awaiters_of(endless), [task])
        _expect("the frames of a task", [*map(name_of, frames_of(task))], ["outer", "inner"])
        _expect("the error that a task handles", handled_in(task), error)

        internals.raise_in(task, error)
        _expect("the error of a task", internals.error_in(task), error)
        _expect("the flag of an unread error", internals.is_unread(task))
    finally:
        task.cancel()  # also keeps its error out of the log
