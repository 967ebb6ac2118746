"""Activations of functions with an event loop.

As long as a function has one task and no timer, nothing can overtake or cancel its operations. So
that task drives the run itself, and does its steps. Otherwise, the worker's task drives: it waits
until the function is at rest before each decision, and each step has a task of its own.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from math import ceil
from typing import Any, NoReturn, TypeVar, cast
from zlib import crc32

from ritornello.errors import RitornelloError
from ritornello.functions.core.interruptions import Cancelled
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.records import Record
from ritornello.functions.core.waits import For, Outside, State, Stop, Wait
from ritornello.functions.definition import Definition
from ritornello.functions.execution.activation import Activation, Task, Work, current, exit_error
from ritornello.functions.execution.blocked import outside_of
from ritornello.functions.execution.loop import Make, WatchedLoop
from ritornello.functions.execution.threaded import THREADS_PER_RUN, InThread, left_by, may_block
from ritornello.functions.world.interface import World
from ritornello.verdicts import Park

_BLOCKED_S = 1.0  # steps that block the event loop for longer get a warning
_DELAY_MAX_S = 100 * 365 * 86_400.0  # as in `asyncio.sleep(inf)`
_DONE = Record()

_log = logging.getLogger("ritornello.functions")

C = TypeVar("C", bound=Coroutine[Any, Any, Any])


class _Turn(asyncio.Future[None]):
    """A task waits for an event of its run."""


class _Timer:
    """Stands in for a `TimerHandle`."""

    __slots__ = ("activation", "call", "context", "handle", "wait")

    def __init__(
        self, activation: "TaskActivation", wait: Wait, call: tuple[Any, ...], context: Context
    ) -> None:
        self.activation = activation
        self.wait: Wait | None = wait
        self.call = call
        self.context = context
        self.handle: asyncio.Handle | None = None  # once the timer has fired, or is a real one

    def cancel(self) -> None:
        wait, self.wait = self.wait, None
        if wait is not None:
            self.activation.drop_timer(wait)
        if self.handle is not None:
            self.handle.cancel()


class TaskActivation(Activation):
    """An activation of an `async def`."""

    def __init__(self, world: World, definition: Definition, journal: Journal) -> None:
        super().__init__(world, definition, journal)
        self._loop = asyncio.get_running_loop()
        self._watched = WatchedLoop.of(self._loop)
        self._main: asyncio.Task[Any] | None = None
        self._tasks: dict[asyncio.Task[Any], None] = {}  # of the function, besides `_main`
        self._steps: dict[Wait, asyncio.Task[None]] = {}
        self._waiting: dict[Wait, None] = {}  # waits with a future, and timers
        self._sleeping: set[object] = set()  # futures of `asyncio.sleep`
        self._calls: list[tuple[Coroutine[Any, Any, Any], str]] = []
        self._alarms: list[asyncio.Future[None]] = []  # of drivers that are idle
        self._is_simple = True  # whether the function has had one task, and no timer
        self._is_inline = False  # whether that task drives now
        self._reporting: set[asyncio.Task[None]] = set()  # they record slow steps
        self._cancelled: list[asyncio.Task[Any]] = []  # that have ended with `Cancelled`
        self._threads: asyncio.Semaphore | None = None  # made for the first step in a thread
        self.is_stirred = False

    # The worker's task

    async def _run(self, function: Callable[[], Any]) -> BaseException | None:
        if left := left_by(self._identity):  # this worker had lost the run, and has it again
            await asyncio.wait([asyncio.wrap_future(one) for one in left])
        context = copy_context()
        context.run(current.set, Task(self))
        self.world.watch_mail(self._wake_safely)
        # In its own task, so that the function can be cancelled.
        self._main = main = self._watched.make(_call(function), context=context)
        main.add_done_callback(self._wake)
        try:
            await self._drive(main)
        except BaseException as error:  # the worker is stopping, or has lost the run
            self.order.stop(error.with_traceback(error.__traceback__), at_once=True)
            raise
        finally:
            self.world.watch_mail(None)
            if self._waiting or self._steps or not main.done():
                await self._cancel_all(main)
            # Both refer to this object, so its data would stay until the next garbage collection.
            self._main = None
        try:
            self.answer = main.result()
        except asyncio.CancelledError as error:
            return error if self.order.end is None and self.anew is None else None
        except BaseException as error:  # noqa: BLE001 - of any function
            return error
        finally:
            del main
        return self._overlooked() or self._missing_await()

    async def _drive(self, main: asyncio.Task[Any]) -> None:
        has_ended = False
        while True:
            if self._is_inline or (self._is_simple and not main.done() and self.is_open):
                await self._idle(None)
                if self._is_inline and self.definition.can_undo and self.world.has_mail:
                    with suppress(RitornelloError):  # for `CurrentRun.is_cancelled`
                        await self._read()
                continue
            if self._is_simple and self.is_blank:
                return
            if not self._is_simple and (self.is_stirred or self._tasks or not _has_turn(main)):
                await self._watched.rest(self)
            if main.done() and not has_ended:
                has_ended = True
                self._close(None if main.cancelled() else main.exception())
            self._known_ms = 0
            decision = self._decide()
            if type(decision) is Stop:
                return
            await self._perform(decision)

    async def _cancel_all(self, main: asyncio.Task[Any]) -> None:
        """End the function and its steps. Other tasks end when they use the run."""
        for wait in [*self._waiting]:
            if wait.kind is For.TIMER:  # a library's background task may own it
                timer: _Timer = wait.work
                left_s = max((wait.until_ms or 0) - self.world.now_ms, 0) / 1000
                timer.wait = None
                timer.handle = self._loop.call_later(left_s, *timer.call, context=timer.context)
            elif wait.kind is For.THREAD:
                wait.work.add_done_callback(partial(_pass_on, wait.future))
            else:
                wait.future.cancel()
        self._waiting.clear()
        left = [main, *self._steps.values()]
        for one in left:
            one.cancel()
        await asyncio.wait(left)

    def _overlooked(self) -> BaseException | None:
        """Return `Cancelled` if only tasks have got it, and nobody has asked for their errors."""
        if not self._cancelled:
            return None
        tasks, self._cancelled = self._cancelled, []
        is_unseen = all(getattr(one, "_log_traceback", False) for one in tasks)
        if len(tasks) < self.told or not is_unseen:
            return None
        return [one.exception() for one in tasks][0]  # noqa: RUF015 - asyncio logs the others

    def _missing_await(self) -> Park | None:
        """The verdict if the function has not awaited one of its calls."""
        if not self._calls:
            return None
        forgotten = [one for one in self._calls if getcoroutinestate(one[0]) == CORO_CREATED]
        for call, _ in forgotten:
            call.close()
        if not forgotten or self.order.end is not None:
            return None
        return Park(
            f"an `await` is missing before {forgotten[0][1]}(...), so the call had no effect"
        )

    async def _idle(self, seconds: float | None) -> None:
        alarm = self._loop.create_future()
        self._alarms.append(alarm)
        timer = None if seconds is None else self._loop.call_later(seconds, self._wake)
        try:
            await alarm
        finally:
            if timer is not None:
                timer.cancel()

    def _wake(self, *_: object) -> None:
        if self._alarms:
            for one in self._alarms:
                if not one.done():
                    one.set_result(None)
            self._alarms.clear()

    def _wake_safely(self) -> None:
        with suppress(RuntimeError):  # the event loop has ended
            self._loop.call_soon_threadsafe(self._wake, context=Context())

    def _inspect(self) -> tuple[Outside, str]:
        if self._is_inline:
            return Outside.NOTHING, ""
        tasks = [one for one in (self._main, *self._tasks) if one is not None and not one.done()]
        return outside_of(tasks, self._is_own)

    def _is_own(self, future: object) -> bool:
        is_task = future in self._tasks or future is self._main
        return is_task or type(future) is _Turn or future in self._sleeping

    def _give(self, wait: Wait) -> None:
        if self._waiting.pop(wait, True):  # its task drives, or was cancelled during a write
            return
        self.is_stirred = True
        if wait.kind is For.TIMER:
            timer: _Timer = wait.work
            self._sleeping.discard(wait.future)
            timer.wait = None
            timer.handle = self._loop.call_soon(*timer.call, context=timer.context)
        elif wait.kind is For.THREAD:
            _pass_on(wait.future, wait.work)
        elif not wait.future.done():
            wait.future.set_result(None)

    # The function's tasks

    def is_alone(self) -> bool:
        is_main = self._is_simple and asyncio.current_task(self._loop) is self._main
        return is_main and self.anew is None

    async def wait(self, wait: Wait) -> None:
        if self.order.is_told and not wait.is_spared:
            await self._spare_undoing(wait)
        if self._is_simple and asyncio.current_task(self._loop) is self._main:
            self._is_inline = True
            try:
                return await super().wait(wait)
            finally:
                self._is_inline = False
                if self._waiting or self.order.end is not None:
                    self._wake()
        self.expect_anything()
        try:
            await self._turn(wait)
        except asyncio.CancelledError:
            self._waiting.pop(wait, None)
            self.order.drop(wait, self.clock_ms)
            self._wake()
            if wait in self._steps:
                self._steps[wait].cancel()
            if self.order.holds(wait):  # the function may close what the step still uses
                await self._turn(wait)
            raise
        return None

    def _turn(self, wait: Wait) -> _Turn:
        """Return the future that `_give` completes."""
        future = wait.future = _Turn(loop=self._loop)
        self._waiting[wait] = None
        return future

    async def _spare_undoing(self, wait: Wait) -> None:
        """Look again for an `except` block, which may be hidden: see `Task.handles_error`."""
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            self.order.drop(wait, self.clock_ms)
            raise
        task = cast("Task", wait.branch)
        wait.is_spared = task.handles_error() and task.undoes

    def awaitable(self, call: C, name: str) -> C:
        self._calls.append((call, name))
        return call

    def leave(self) -> NoReturn:
        self._wake()
        raise asyncio.CancelledError

    def interrupt(self) -> NoReturn:
        if self._main is not None and asyncio.current_task() is not self._main:
            self._main.cancel()
        self.leave()

    def expect_anything(self) -> None:
        """Note that the function may be interrupted at any time."""
        self._is_simple, self.is_stirred = False, True
        self._wake()

    def start_task(self, parent: Task, make: Make, how: dict[str, Any]) -> asyncio.Task[Any]:
        """Create a task of the function, and number it.

        The first calls of tasks may come in any order, so they cannot identify the tasks.
        """
        number = None
        if how.get("context") is None:
            child, how["context"] = Task(self, parent), copy_context()
            how["context"].run(current.set, child)
            number = crc32(f"{self.world.view.id} {child.path}".encode())
        self.order.task_begun()
        self.expect_anything()
        task = make(number, **how)
        self._tasks[task] = None
        ended = partial(self._task_ended, asyncio.current_task())
        task.add_done_callback(ended, context=Context())
        return task

    def _task_ended(self, parent: asyncio.Task[Any] | None, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)  # it comes twice if another task factory has wrapped ours
        self._wake()
        if self.order.is_told and not task.cancelled():
            # `gather(return_exceptions=True)` must not hide the cancellation of the run.
            gather, error = getattr(parent, "_fut_waiter", None), getattr(task, "_exception", None)
            if isinstance(error, Cancelled):
                self._cancelled.append(task)
            is_waiting = gather is not None and not gather.done()
            if (
                isinstance(error, Cancelled)
                and is_waiting
                and task in getattr(gather, "_children", ())
            ):
                gather.set_exception(error)  # type: ignore[union-attr]

    def start_timer(
        self, task: Task, kind: str, delay_s: float, call: tuple[Any, ...], context: Context | None
    ) -> object:
        """Create a timer, and return its handle."""
        task.handles_error()
        length_ms = ceil(1000 * min(max(delay_s, 0), _DELAY_MAX_S) - 1e-3)
        wait = Wait(For.TIMER, task, length_ms=length_ms, is_spared=True, alarm=task.alarm(kind))
        wait.work = _Timer(self, wait, call, context or copy_context())
        if kind == "sleep":
            wait.future = call[1]
            self._sleeping.add(wait.future)
        wait.until_ms = self.world.now_ms + length_ms
        self.order.ask(wait, self.clock_ms)
        self._waiting[wait] = None
        return wait.work

    def drop_timer(self, wait: Wait) -> None:
        """Remove a timer that has not fired."""
        self._waiting.pop(wait, None)
        self._sleeping.discard(wait.future)
        self.order.drop(wait, self.clock_ms)
        self._wake()

    def start_thread(self, task: Task, job: asyncio.Future[Any]) -> asyncio.Future[Any]:
        """Return a future that gets the result of a thread in its turn."""
        task.handles_error()
        self.expect_anything()
        result = self._loop.create_future()
        wait = Wait(For.THREAD, task, is_spared=True, work=job, future=result)
        self.order.ask(wait, self.clock_ms)
        self._waiting[wait] = None
        job.add_done_callback(partial(self._thread_ended, wait), context=Context())
        result.add_done_callback(partial(self._thread_left, wait))
        return result

    def _thread_ended(self, wait: Wait, _: object) -> None:
        self.order.ended(wait, _DONE, self.clock_ms)
        self._wake()

    def _thread_left(self, wait: Wait, result: asyncio.Future[Any]) -> None:
        if result.cancelled():
            self._waiting.pop(wait, None)
            self.order.drop(wait, self.clock_ms)
            wait.work.cancel()
            self._wake()

    # Steps

    async def _begin(self, steps: list[Wait]) -> None:
        for step in steps:
            if step.future is None:  # its task drives
                await self._do(step)
            else:
                context: Context = step.work.context
                context.run(current.set, None)
                task = self._steps[step] = self._watched.make(self._do(step), context=context)
                task.add_done_callback(partial(self._step_ended, step), context=context)

    async def _once(self, step: Wait) -> Any:  # noqa: ANN401 - of any function
        work: Work = step.work
        if not work.tries.in_thread or not may_block(work.call):
            return await super()._once(step)
        threads = self._threads = self._threads or asyncio.Semaphore(THREADS_PER_RUN)
        is_late = threads.locked()
        async with threads:
            if is_late:
                await self._pause_between(step, 0)  # the run may have to leave by now
            thread = InThread(work.call, self._hooks_of(step))
            return await thread.result(self._identity, partial(self._log_thread, step))

    @property
    def _identity(self) -> tuple[str, int]:
        """Ids repeat between clusters."""
        return self.world.view.id, self.world.view.created_ms

    async def publish(self, name: str, data: bytes) -> None:
        if asyncio._get_running_loop() is self._loop:  # noqa: SLF001 - or a step's thread
            await super().publish(name, data)
        else:
            asyncio.run_coroutine_threadsafe(super().publish(name, data), self._loop).result()

    def _log_thread(self, step: Wait) -> None:
        if self.world.loss is not None or self.world.is_stopping:
            _log.warning(
                "%s of run %s is in a thread, and cannot be interrupted: another worker may do it "
                "again before it has ended",
                step.record,
                self.world.view.id,
            )

    def _step_ended(self, step: Wait, task: asyncio.Task[None]) -> None:
        del self._steps[step]
        if task.cancelled():
            error = RuntimeError(f"{step.record} was cancelled, but not by its function")
            self.order.failed(step, error, self.clock_ms)
        self._wake()

    def _is_cancelling(self, step: Wait) -> bool:
        task = asyncio.current_task()
        return step.state is not State.RUNNING or (task is not None and task.cancelling() > 0)

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def _report_slow(self, step: Wait) -> None:
        def record() -> None:
            task = self._loop.create_task(self._record_slow(step))
            self._reporting.add(task)
            task.add_done_callback(self._reporting.discard)

        with suppress(RuntimeError):  # the event loop has ended
            self._loop.call_soon_threadsafe(record, context=Context())

    def _called(self, step: str, seconds: float) -> None:
        if seconds > _BLOCKED_S:
            _log.warning(
                "the step %s has blocked all runs of this worker for %.1f s: give it a thread, "
                "with App(thread_steps=True) or app.step.options(thread=True)",
                step,
                seconds,
            )


async def _call(function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - of any function
    try:
        return await function()
    except SystemExit as error:  # would stop the event loop
        raise exit_error(error) from error


def _has_turn(task: asyncio.Task[Any]) -> bool:
    """Whether a task waits for an event of its run."""
    future = getattr(task, "_fut_waiter", None)
    return type(future) is _Turn and not future.done()


def _pass_on(result: asyncio.Future[Any], job: asyncio.Future[Any]) -> None:
    """Give the result of a thread to the future that the function awaits."""
    if result.done() or job.cancelled():
        result.cancel()
    elif (error := job.exception()) is not None:
        result.set_exception(error)
    else:
        result.set_result(job.result())
