"""Activations of functions with an event loop."""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from math import inf
from typing import Any, NoReturn, TypeVar

from ritornello.functions.activation import Activation
from ritornello.functions.asking import Branch, current, exit_error
from ritornello.functions.journal import Diverged, Entry, Record
from ritornello.functions.order import TURNS, Order
from ritornello.handlers import WorkerBase
from ritornello.held import HeldSession
from ritornello.verdicts import Park

_GRACE_S = 60.0  # in a replay, time for other tasks to reach their recorded operations
_LOOK_S = 0.01
_LATE_S = 10.0  # in a replay, the function may cancel a step this much later than before
_CLOSING = "async_generator_athrow"  # type of the coroutine that closes an async generator
_BLOCKED_S = 1.0  # steps that block the event loop for longer get a warning

_log = logging.getLogger("ritornello.functions")

C = TypeVar("C", bound=Coroutine[Any, Any, Any])


def number_tasks() -> None:
    """Let the current event loop number the tasks of functions in the order of their creation.

    The first calls of tasks may come in any order, so they cannot identify the tasks.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop.get_task_factory(), _Factory):
        loop.set_task_factory(_Factory(loop.get_task_factory()))  # type: ignore[arg-type] # typeshed lacks its keywords


class _Factory:
    """A task factory that gives each task of a function a branch."""

    def __init__(self, make: Callable[..., Any] | None) -> None:
        self._make = make or _make

    def __call__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Coroutine[Any, Any, Any],
        **how: Any,  # noqa: ANN401 - as asyncio has it
    ) -> Any:  # noqa: ANN401
        parent = current.get()
        # Tasks that close unused async generators can start at any time, so they are not numbered.
        if parent is None or how.get("context") is not None or type(work).__name__ == _CLOSING:
            return self._make(loop, work, **how)
        branch = parent.child()
        how["context"] = context = copy_context()
        context.run(current.set, branch)
        parent.activation.branches.add(branch)
        task = self._make(loop, work, **how)
        task.add_done_callback(partial(_end, branch))
        return task


async def _call(function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - of any function
    try:
        return await function()
    except SystemExit as error:  # would stop the event loop
        raise exit_error(error) from error


def _make(
    loop: asyncio.AbstractEventLoop,
    work: Coroutine[Any, Any, Any],
    **how: Any,  # noqa: ANN401 - as asyncio has it
) -> asyncio.Task[Any]:
    return asyncio.Task(work, loop=loop, **how)


def _end(branch: Branch, _: object) -> None:
    branch.activation.branches.discard(branch)
    branch.activation.note_activity()


def _settle(ended: asyncio.Future[None], _: object) -> None:
    if not ended.done():
        ended.set_result(None)


class TaskActivation(Activation):
    """An activation of an `async def`."""

    __slots__ = (
        "_asked",
        "_catching_up",
        "_idle",
        "_loop",
        "_main",
        "_order",
        "_reporting",
        "_writing",
    )

    def __init__(self, session: HeldSession, worker: WorkerBase[Any, Any]) -> None:
        super().__init__(session, worker)
        self._main: asyncio.Task[Any] | None = None
        self._idle = asyncio.Event()
        self._idle.set()
        self._asked: list[tuple[Coroutine[Any, Any, Any], str]] = []
        self._order = Order()
        self._loop = asyncio.get_running_loop()
        self._reporting: asyncio.Task[None] | None = None  # reports a slow step
        self._writing: asyncio.Task[None] | None = None  # writes the last record
        self._catching_up: asyncio.Task[None] | None = None  # writes earlier results

    async def run(self, function: Callable[[], Any]) -> Any:  # noqa: ANN401 - of any function
        context = copy_context()
        branch = Branch(self)
        self.branches.add(branch)
        context.run(current.set, branch)
        # In its own task, so that `leave` can cancel the function.
        self._main = main = self._loop.create_task(_call(function), context=context)
        ended: asyncio.Future[None] = self._loop.create_future()
        main.add_done_callback(partial(_settle, ended))
        try:
            # If `main` were awaited here, a cancellation would reach it before `is_over` is set.
            await ended
        except asyncio.CancelledError:  # the worker is stopping, or has lost the run
            self.is_over = True
            main.cancel()
            await asyncio.wait((main,))
            raise
        # Both refer to this object, so the run's data would stay until the next garbage collection.
        self._main = None
        self.branches.discard(branch)
        if main.cancelled() and self.end is not None:
            return None
        answer = main.result()
        self._check_awaited()
        return answer

    def awaitable(self, call: C, name: str) -> C:
        self._asked.append((call, name))
        return call

    def _check_awaited(self) -> None:
        """Raise `Park` if the function has not awaited one of its calls."""
        forgotten = [one for one in self._asked if getcoroutinestate(one[0]) == CORO_CREATED]
        for call, _ in forgotten:
            call.close()
        if forgotten:
            name = forgotten[0][1]
            raise Park(f"an `await` is missing before {name}(...), so the call had no effect")

    async def wait_for_turn(self, position: float) -> None:
        if not self.has_tasks:
            return
        self.enter()
        try:
            await self._order.wait_for_turn(position)
        finally:
            self.exit()

    async def until_cancelled(self, entry: Entry) -> None:
        found = entry.record
        after_ms = found.cancelled if isinstance(found.cancelled, int) else 0
        self.enter()
        try:
            await self._order.until_cancelled(entry.position, after_ms / 1000 + _LATE_S)
        except TimeoutError:
            self.stop(
                Diverged(
                    f"{found} was cancelled after {after_ms} ms in an earlier attempt, but not in "
                    "this one"
                )
            )
        finally:
            self.exit()

    @property
    def is_replaying(self) -> bool:
        return self._order.first < self.journal.length

    async def wait_for_replay(self, *, has_name: bool) -> None:
        end_s = time.monotonic() + _GRACE_S
        await self.wait_for_turn(inf)
        while (
            self.journal.unasked
            and self.has_free_task(has_name=has_name)
            and (self.running or time.monotonic() < end_s)
        ):
            await asyncio.sleep(_LOOK_S)
            await self.wait_for_turn(inf)

    async def finish(self) -> None:
        await self._idle.wait()

    def leave(self) -> NoReturn:
        if self._main is not None and asyncio.current_task() is not self._main:
            self._main.cancel()
        raise asyncio.CancelledError

    def report_slow(self, step: Record) -> None:
        with suppress(RuntimeError):  # the event loop has ended
            self._loop.call_soon_threadsafe(self._report_slow, step)

    def _report_slow(self, step: Record) -> None:
        if not self.is_over:
            self._reporting = self._loop.create_task(self.record_slow(step), context=Context())

    async def append(self, records: list[bytes], first: int) -> None:
        """Append records.

        The records are written even if the function cancels this task, because other tasks may
        already be writing later records.
        """
        if not self.has_tasks:
            await super().append(records, first)
            return
        adding = [self._add(one) for one in records]
        if first:
            self._catching_up = adding[first - 1]
        self._writing = adding[-1]
        await asyncio.shield(self._writing)

    def _add(self, record: bytes) -> asyncio.Task[None]:
        self.enter()
        task = self._loop.create_task(super().append([record], 0), context=Context())
        task.add_done_callback(self._forget_error)
        return task

    def _forget_error(self, task: asyncio.Task[None]) -> None:
        self.exit()
        if not task.cancelled():
            task.exception()  # the next record fails, too, and raises the error

    async def wait_for_writes(self) -> None:
        if self._writing is not None and not self._writing.done():
            await asyncio.shield(self._writing)

    async def wait_for_earlier_results(self) -> None:
        if self._catching_up is not None and not self._catching_up.done():
            await asyncio.shield(self._catching_up)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait_until_idle(self, seconds: float | None) -> bool:
        try:
            async with asyncio.timeout(seconds):
                turns = 0
                while turns < TURNS:
                    if self._idle.is_set():
                        turns += 1
                        await asyncio.sleep(0)
                    else:
                        turns = 0
                        await self._idle.wait()
        except TimeoutError:
            return False
        return True

    def called(self, step: str, seconds: float) -> None:
        if seconds > _BLOCKED_S:
            _log.warning(
                "the step %s has blocked all runs of this worker for %.1f s: make it an "
                "`async def`, or use ritornello.sync.App, which has threads",
                step,
                seconds,
            )

    def note_activity(self, *_: object) -> None:
        self._order.note_activity()

    def busy(self) -> None:
        self._idle.clear()

    def idle(self) -> None:
        self._idle.set()
