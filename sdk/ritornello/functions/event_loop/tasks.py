"""Activations of functions with an event loop.

As long as a function has one task and no timer, nothing can overtake or cancel its operations. So
that task drives the run itself, and does its steps. Otherwise, the worker's task drives: it waits
until the function is at rest before each decision, and each step has a task of its own.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from types import FrameType
from typing import Any, NoReturn, cast
from weakref import WeakSet
from zlib import crc32

from ritornello.errors import RitornelloError
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.core.interruptions import Cancelled, follows
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.waits import For, Outside, State, Stop, Wait
from ritornello.functions.definition import Definition
from ritornello.functions.event_loop import internals, numbering
from ritornello.functions.event_loop.blocked import Blocked, blocked_from, outside_of
from ritornello.functions.event_loop.cancelling import Cancellation
from ritornello.functions.event_loop.loop import Coro, WatchedLoop
from ritornello.functions.event_loop.step_context import in_context
from ritornello.functions.event_loop.stuck_gathers import watch_gathers
from ritornello.functions.event_loop.thread_steps import THREADS_PER_RUN, InThread, may_block
from ritornello.functions.event_loop.timers import Timers
from ritornello.functions.event_loop.unread_errors import Unread, failed_cleanup_in
from ritornello.functions.execution.activation import Activation, C
from ritornello.functions.execution.clean_ups import context_for_task
from ritornello.functions.execution.context import Left, Task, Work, current
from ritornello.functions.execution.frames import (
    calls_in,
    frames_of,
    stack_of_task,
    stack_of_thread,
)
from ritornello.functions.execution.unrecorded import warn_of_left_task
from ritornello.functions.log import log
from ritornello.functions.values.stored_errors import OwnNote, as_own
from ritornello.runs.records import IO, Record
from ritornello.sessions.bridge import running_loop
from ritornello.verdicts import Park
from ritornello.workers import left_threads
from ritornello.workers.tracebacks import exit_error

_BLOCKED_S = 1.0  # steps that block the event loop for longer get a warning
_DONE = Record()
_LEFT_MAX = 100  # a task that catches `CancelledError` more often is in a loop
_OWN_REFERENCES = 2  # `_calls` and the argument of `getrefcount` each refer to a call
_NO_AWAIT = (
    "an `await` is missing before {}(...), so the call had no effect. If a wrapper may be "
    "cancelled before it awaits a call, make the call inside the wrapper"
)
_GOES_ON = (
    "%s of run %s is in a thread, and cannot be interrupted: it keeps running, although the run "
    "was cancelled. To stop it early, let it check current_run().is_cancelled"
)
_UNREAD = "this error has ended a task, and the function has not read it"
_ABANDONED = (
    "run %s is being unloaded from its worker, but its function keeps running: it must not catch "
    "CancelledError"
)

# Tasks that catch every exception. They are kept, because collecting one would resume its loop.
_abandoned: list[object] = []


class _Turn(asyncio.Future[None]):
    """A task waits for an event of its run."""

    context: Context | None = None  # the context of the waiting task
    is_spared = False  # whether the task waits for a step that is done even in a cancelled run

    def add_done_callback(self, fn: Any, /, *, context: Context | None = None) -> None:  # noqa: ANN401
        self.context = context
        super().add_done_callback(fn, context=context or copy_context())


class TaskActivation(Activation):
    """Executes an `async def` function in a task of its own, and watches its other tasks."""

    _main: asyncio.Task[Any] | None = None
    _is_simple = True  # whether the function has had one task, and no timer
    is_stirred = False  # whether a callback of the function was scheduled
    # The path of the task that made the last call, if the call is new and no event has followed
    _caller: str | None = None

    # Few functions need these, so they are made when needed.
    _threads: asyncio.Semaphore | None = None
    _timers: Timers | None = None
    _unread: Unread | None = None
    _cancellation: Cancellation | None = None
    # The tasks that were made in advance for an `as_completed`, by coroutine
    _made: dict[object, asyncio.Task[Any]] | None = None
    _hidden: WeakSet[object] | None = None  # tasks of `as_completed`: the function has no handles
    _excused: list[Coro] | None = None  # calls whose wrapper was cancelled before it awaited them
    _left: Counter[int] | None = None  # how often `leave` has raised, by the task's id

    def __init__(self, run_backend: RunBackend, definition: Definition, journal: Journal) -> None:
        super().__init__(run_backend, definition, journal)
        self._loop = asyncio.get_running_loop()
        self._watched = WatchedLoop.of(self._loop)

        self._tasks: dict[asyncio.Task[Any], Context] = {}  # the function's tasks, except `_main`
        self._steps: dict[Wait, asyncio.Task[None]] = {}
        self._in_threads: dict[object, InThread] = {}  # tries of steps, by the task that waits
        self._waiting: dict[Wait, None] = {}  # waits with a future
        self._alarms: list[asyncio.Future[None]] = []  # each idle driver awaits one of these
        self._reporting: set[asyncio.Task[None]] = set()  # the tasks that record slow steps

    # The worker's task

    async def _run(self, function: Callable[[], Any]) -> BaseException | None:
        # This worker may have lost the run, and have it again.
        while left_threads.thread_calls.left_before(self.run_backend.sessions):  # noqa: ASYNC110
            await asyncio.sleep(left_threads.POLL_S)

        context = copy_context()
        context.run(current.set, Task(self))
        self.run_backend.watch_mail(self._wake_safely)
        self._context: Context | None = context
        # The function gets a task of its own, so that it can be cancelled.
        main = self._watched.make(_call(function), context=context)
        self._main = main
        main.add_done_callback(self._wake)

        try:
            await self._drive(main)
        except BaseException as error:  # the worker is stopping, or has lost the run
            self.scheduler.stop(error.with_traceback(error.__traceback__), at_once=True)
            raise
        finally:
            self.run_backend.watch_mail(None)
            if self._timers is not None:
                self._timers.release()
                self._timers = None
            if self._waiting or self._steps or self._tasks or not main.done():
                await self._cancel_all(main)
            # These refer to this object, so its data would stay until the next garbage collection.
            self._main = None
            self._context = None

        try:
            raised = self._end_of(main)
            if self._unread is not None:
                raised = self._with_unread(raised, cast("Task", context[current]), main)
        finally:
            del main
        return self._missing_await() if raised is None else raised

    def _end_of(self, main: asyncio.Task[Any]) -> BaseException | None:
        """Set `answer`, or return what the function has raised."""
        try:
            self.answer = main.result() if main.done() else None
        except (asyncio.CancelledError, Left) as error:
            return error if self.scheduler.end is None and self.anew is None else None
        except BaseException as error:  # noqa: BLE001 - a function may raise anything
            return error
        finally:
            del main
        return None

    def _with_unread(
        self, raised: BaseException | None, main: Task, task: object
    ) -> BaseException | None:
        """Look at the errors of the other tasks, for the last time."""
        if (unread := self.unread()) is not None:
            unread.add_note(OwnNote(_UNREAD))
        cancellation, self._cancellation = self._cancellation, None
        self._unread = None
        return (
            raised if cancellation is None else cancellation.raised_in_the_end(raised, main, task)
        )

    async def _drive(self, main: asyncio.Task[Any]) -> None:
        has_ended = False
        while True:
            # While the function's only task drives the run, the worker's task just waits.
            if self._is_inline or (self._is_simple and not main.done() and self.is_open):
                await (self._stand_by(main) if self.may_be_cancelled else self._idle(None))
                continue
            if self._is_simple and self.is_blank:
                return

            # `EventScheduler` may decide only when the function is at rest.
            if not self._is_simple and (self.is_stirred or self._tasks or not _has_turn(main)):
                await self._watched.rest(self)
            if main.done() and not has_ended:
                has_ended = self._try_close(main)

            self._known_ms = 0
            decision = self._decide()
            if type(decision) is Stop:
                return
            await self._perform(decision)

    async def _stand_by(self, main: asyncio.Task[Any]) -> None:
        """Wait while the only task of a function that may be cancelled drives the run."""
        if self._is_inline and self.run_backend.has_mail:
            # Read messages during a step, so that `CurrentRun.is_cancelled` is up to date.
            with suppress(RitornelloError):
                await self._read()
                return
        if self._is_inline:
            await self._idle(None)
            return
        await asyncio.sleep(0)
        # The task waits for something that is no event, and a cancellation must reach it there.
        if not main.done() and not self._is_inline:
            self.expect_anything()

    def _try_close(self, main: asyncio.Task[Any]) -> bool:
        """Close the function, whose main task has ended. False if other tasks must undo first."""
        raised = None if main.cancelled() else main.exception()
        if failed_cleanup_in(raised) is not None and self.scheduler.has_undoing(self):
            return False
        if self._unread is not None and not isinstance(raised, Exception):
            if self.scheduler.has_undoing(self):
                return False
            unread = self.unread() if self.is_open else None
            if unread is not None:
                raised = unread
                self.scheduler.unawaited = unread

        if self._tasks and raised is None and not main.cancelled() and self.is_open:
            self._warn_of_left_tasks()
        self.scheduler.close(has_failed=isinstance(raised, Exception))
        return True

    def _warn_of_left_tasks(self) -> None:
        for task in self._tasks:
            # The function cannot cancel the tasks of an `as_completed` that it has left early.
            if not task.cancelling() and task not in (self._hidden or ()):
                warn_of_left_task(self, frames_of(task))

    async def _cancel_all(self, main: asyncio.Task[Any]) -> None:
        """End the function and its steps. Other tasks end when they use the run."""
        self.note_interruption()
        # Cancel blocked tasks too. Otherwise the garbage collector would run their `finally`
        # blocks, outside of the run.
        stranded = [
            blocked.task
            for blocked in self._find_blocked(lambda _: False)
            if not _ends_by_itself(blocked.name)
        ]

        for wait in self._waiting:
            if wait.kind is For.THREAD:
                wait.work.add_done_callback(partial(_pass_on, wait.future))
            else:
                wait.future.cancel()
        self._waiting.clear()

        watch_gathers((main, *self._tasks))
        steps = [*self._steps.values()]
        for task in dict.fromkeys((main, *steps, *stranded)):
            task.cancel()
        await asyncio.wait([main, *steps], timeout=self.run_backend.pace.patience_ms / 1000)
        if self._steps:
            await asyncio.wait(steps)
        if not main.done():
            _abandoned.append(main)
            log.warning(
                _ABANDONED, self.run_backend.view.id, extra={"code": "cancelled_error_caught"}
            )

    def _missing_await(self) -> Park | None:
        """The verdict if the function has not awaited one of its calls."""
        for call in self._excused or ():
            if getcoroutinestate(call) == CORO_CREATED:
                call.close()
        name = self._close_unawaited() if self._calls else None
        if name is None or self.scheduler.end is not None:
            return None
        return Park(_NO_AWAIT.format(name))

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
            for alarm in self._alarms:
                if not alarm.done():
                    alarm.set_result(None)
            self._alarms.clear()

    def _wake_safely(self) -> None:
        with suppress(RuntimeError):  # the event loop has ended
            self._loop.call_soon_threadsafe(self._wake, context=Context())

    def outside(self) -> tuple[Outside, str]:
        if self._is_inline:
            return Outside.NOTHING, ""
        tasks = [
            task for task in (self._main, *self._tasks) if task is not None and not task.done()
        ]
        return outside_of(tasks, self._is_own)

    def _is_own(self, future: object) -> bool:
        is_sleep = self._timers is not None and future in self._timers.sleeping
        return is_sleep or self._is_task(future) or type(future) is _Turn

    def _is_task(self, future: object) -> bool:
        return future in self._tasks or future is self._main

    def _find_blocked(self, undoes: Callable[[Any], bool]) -> Iterator[Blocked]:
        """Find blocked tasks, by following the waits of the main task.

        Once the main task has ended, follow the waits of all tasks that have used the run.
        Until its end, the main task may need those tasks to undo its steps. A task that has not
        used the run may belong to a library.
        """
        tasks = [self._main, *(self._cancellation.shielded if self._cancellation else ())]
        if not self.is_open or (self._main is not None and self._main.done()):
            tasks = [task for task in self._tasks if self._branch_of(task).has_operations]
        threads = {wait.future for wait in self._waiting if wait.kind is For.THREAD}
        is_event = lambda future: type(future) is _Turn or future in threads  # noqa: E731
        return blocked_from(tasks, self._is_task, is_event, undoes)

    def _branch_of(self, task: asyncio.Task[Any]) -> Task:
        context = self._context if task is self._main else self._tasks[task]
        return cast("Task", context and context[current])

    def blocked_waits(self) -> Iterator[Wait]:
        if self._is_inline:
            return
        for task, name, cleans_up in self._find_blocked(
            lambda candidate: self._branch_of(candidate).undoes
        ):
            branch = self._branch_of(task)
            # As with steps and messages: a clean-up is shielded if its wait has an end.
            is_spared = cleans_up and _ends_by_itself(name)
            is_spared |= self._cancellation is not None and task in self._cancellation.told
            is_quiet = internals.shared_condition_of(task) is not None
            record = Record(branch.asked + 1, branch.path, name, outside=True, quiet=is_quiet)
            yield Wait(For.OUTSIDE, branch, record, None, is_spared, work=task)

    def frames(self) -> list[Iterable[FrameType]]:
        return (
            [] if self._main is None else [frames_of(task) for task in (self._main, *self._tasks)]
        )

    def awaiting_frames(self) -> Iterable[FrameType]:
        awaits = self._main and internals.waiter_of(self._main) is asyncio.current_task()
        return self.main_frames() if awaits else ()

    def main_frames(self) -> Iterable[FrameType]:
        if self._is_simple or self._main is None or self._main is asyncio.current_task():
            return ()
        return reversed([*frames_of(self._main)])

    def _stacks(self, step: Wait | None) -> list[list[FrameType]]:
        """Begin with this step, or with the task that blocks the loop, or with the oldest step."""
        tasks = [task for task in (self._main, *self._tasks) if task is not None]
        steps = self._steps.copy()
        stacks = {task: self._stack_of(task) for task in (*steps.values(), *tasks)}
        callers = {internals.waiter_of(task): task for task in tasks}
        for wait, task in steps.items():  # a step's stack goes on in the task that waits for it
            if wait.future in callers:
                stacks[task] += stacks.pop(callers[wait.future])
        first = steps[step] if step in steps else asyncio.current_task(self._loop)
        return [stacks[task] for task in sorted(stacks, key=lambda task: task is not first)]

    def _stack_of(self, task: asyncio.Task[Any]) -> list[FrameType]:
        in_thread = self._in_threads.get(task)
        thread = None if in_thread is None else in_thread.thread
        inner = [] if thread is None else stack_of_thread(thread)
        return inner + stack_of_task(task, self.thread)

    def has_other_tasks(self) -> bool:
        return bool(self._tasks or self._waiting)  # `_waiting` includes threads

    def unread(self) -> BaseException | None:
        if self._unread is None:
            return None
        for task, error in self._unread.from_steps():
            if self.scheduler.failure is not None:
                return error

            # A final error is recorded. It does not count if it has lost a race, or is from before
            # a cancellation.
            is_past = self.scheduler.has_raised_cancelled and not follows(error, Cancelled)
            if not is_past and task not in (self._hidden or ()):
                return error
        return None

    def raises(self, error: BaseException, task: object = None) -> None:
        if self._unread is None:
            self._unread = Unread()
            for child in self._tasks:
                self._unread.watch(child)

        if not isinstance(error, Cancelled):
            self._unread.of_steps[id(error)] = error
            return
        if self._cancellation is None:
            self._cancellation = Cancellation(self, self._unread, (self._main, *self._tasks))
        task = task or asyncio.current_task()
        self._cancellation.told.add(task)
        if task is not self._main:
            self._cancellation.note_rules()  # before the records of the task's cleanup

    def _give(self, wait: Wait) -> None:
        self._caller = None
        if wait.kind is For.TIMER and self._timers is not None:
            self._timers.fire(wait)
        elif wait.kind is For.OUTSIDE:
            # This wait has no future of the run, so raise `Cancelled` where the task is blocked.
            self.raises(error := Cancelled(), wait.work)
            if wait.event is not None and wait.event.quiet:
                internals.wake_nobody(wait.work, error)
            internals.raise_in(wait.work, error)
        elif self._waiting.pop(wait, True):  # its task drives, or was cancelled during a write
            return
        elif wait.kind is For.THREAD:
            _pass_on(wait.future, wait.work)
        elif not wait.future.done():
            wait.future.set_result(None)
        self.is_stirred = True

    # The function's tasks

    def is_alone(self) -> bool:
        is_main = self._is_simple and asyncio.current_task(self._loop) is self._main
        return is_main and self.anew is None

    async def wait(self, wait: Wait) -> None:
        if self.scheduler.has_raised_cancelled and not wait.is_spared:
            await self._spare_undoing(wait)

        # Nothing can overtake the only task of a function, so that task drives the run itself.
        if self._is_simple and asyncio.current_task(self._loop) is self._main:
            self._is_inline = True
            try:
                return await super().wait(wait)
            finally:
                self._is_inline = False
                is_watched = self.may_be_cancelled
                if is_watched or self._timers or self._waiting or self.scheduler.end is not None:
                    self._wake()

        # Otherwise the worker's task drives, and wakes this task in its turn.
        self.expect_anything()
        try:
            await self._turn(wait)
        except asyncio.CancelledError:
            self._waiting.pop(wait, None)
            self.scheduler.drop(wait, self.clock_ms)
            self._wake()
            if wait in self._steps:
                self._steps[wait].cancel()
            if self.scheduler.holds(wait):  # the function may close what the step still uses
                await self._turn(wait)
                if wait.event is not None and wait.event.caught:
                    return None
            raise
        return None

    def _turn(self, wait: Wait) -> _Turn:
        """Return the future that `_give` completes."""
        future = _Turn(loop=self._loop)
        wait.future = future
        future.is_spared = wait.is_spared and wait.kind is For.STEP
        self._waiting[wait] = None
        return future

    async def _spare_undoing(self, wait: Wait) -> None:
        """Look again for an `except` block, which may be hidden: see `Task.handles_error`."""
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            self.scheduler.drop(wait, self.clock_ms)
            raise
        task = cast("Task", wait.branch)
        wait.is_spared = task.handles_error() and task.is_undoing_for_cancel()

    def awaitable(self, call: C, name: str) -> C:
        if self._left is not None and self._left[id(asyncio.current_task())] > 2 * _LEFT_MAX:
            call.close()
            return cast("C", _never())

        task = cast("Task", current.get()).path
        if task == self._caller and self._has_dropped_call():
            call.close()
            self.park(_NO_AWAIT.format(self._calls[-1][1]))
        self._caller = None if self.journal.unasked else task
        self._calls.append((call, name))
        return call

    def _has_dropped_call(self) -> bool:
        """Whether the function has dropped its last call, so that nothing can await the call.

        False while the function handles an error, because it may then drop a call on purpose.
        """
        return (
            bool(self._calls)
            and getcoroutinestate(self._calls[-1][0]) == CORO_CREATED
            and sys.getrefcount(self._calls[-1][0]) == _OWN_REFERENCES
            and sys.exception() in (None, self.outer_error)
        )

    def leave(self) -> NoReturn:
        self._wake()
        # A loop that catches the error never awaits anything, so it would freeze the event loop.
        counts = self._left or Counter()
        task_id = id(asyncio.current_task(self._loop))
        self._left = counts
        counts[task_id] += 1
        raise asyncio.CancelledError if counts[task_id] <= _LEFT_MAX else Left

    def interrupt(self) -> NoReturn:
        if self._main is not None and asyncio.current_task() is not self._main:
            self._main.cancel()
        self.leave()

    def expect_anything(self) -> None:
        """Note that the function may be interrupted at any time."""
        self._is_simple = False
        self.is_stirred = True
        self._wake()

    def start_task(
        self, parent: Task, work: Coro, how: dict[str, Any], caller: FrameType
    ) -> asyncio.Task[Any]:
        """Create a task of the function, and number it.

        The first calls of tasks may come in any order, so they cannot identify the tasks.
        """
        if self._made and work in self._made:
            return self._made.pop(work)

        maker, argument = internals.maker_of(caller)
        if maker == "as_completed":
            # asyncio makes these tasks in the order of a set. So make them all on the first call,
            # in the order of the function's list.
            coroutines = numbering.listed_in(argument)
            is_unordered = coroutines is None
            tasks = {
                coroutine: self._start(
                    parent, coroutine, {**how}, caller, is_unordered=is_unordered
                )
                for coroutine in coroutines or [work]
            }
            self._made = (self._made or {}) | tasks
            self._hidden = self._hidden or WeakSet()
            self._hidden.update(tasks.values())
            return self._made.pop(work)

        if maker == "TaskGroup.create_task":
            internals.unwrap_in(argument)

        return self._start(parent, work, how, caller)

    def _start(
        self,
        parent: Task,
        work: Coro,
        how: dict[str, Any],
        caller: FrameType,
        *,
        is_unordered: bool = False,
    ) -> asyncio.Task[Any]:
        self.scheduler.task_begun()
        if how.get("context") is not None:
            return self._add(parent, work, None, how)
        child = Task(self, parent)
        how["context"] = context_for_task(caller)
        child.is_unordered |= is_unordered
        how["context"].run(current.set, child)
        return self._add(
            parent, work, crc32(f"{self.run_backend.view.id} {child.path}".encode()), how
        )

    def _add(
        self, parent: Task, work: Coro, number: int | None, how: dict[str, Any]
    ) -> asyncio.Task[Any]:
        self.expect_anything()
        task = self._watched.make(work, number, **how)
        self._tasks[task] = how["context"]
        if self._unread is not None:
            self._unread.watch(task)
        ended = partial(self._task_ended, asyncio.current_task(), parent, calls_in(work))
        task.add_done_callback(ended, context=Context())
        return task

    def _task_ended(
        self,
        parent: asyncio.Task[Any] | None,
        branch: Task,
        calls: list[Coro],
        task: asyncio.Task[Any],
    ) -> None:
        del self._tasks[task]
        if task.cancelled():  # a wrapper, also one of a task factory, may not have awaited its call
            self._excused = self._excused or []
            self._excused += (call for call in calls if getcoroutinestate(call) == CORO_CREATED)
        self._wake()
        if self._cancellation is not None:
            self._cancellation.ended(task, parent, branch)

    def read_clock(self, task: Task, real_s: float, caller: FrameType) -> float:
        # A timeout that has passed cancels its task without a timer.
        task.handles_error()
        timers = self.open_timers()
        return real_s if timers is None else timers.read(task, real_s, caller)

    def open_timers(self) -> Timers | None:
        """The function's timers. None if it no longer gets events."""
        if not self.is_open or self._main is None:
            return None
        self.expect_anything()
        self._timers = self._timers or Timers(self, self._watched.real_time, self._wake)
        return self._timers

    def start_thread(self, task: Task, job: asyncio.Future[Any]) -> asyncio.Future[Any]:
        """Return a future that gets the result of a thread in its turn."""
        task.handles_error()
        self.expect_anything()
        future = self._loop.create_future()
        wait = Wait(For.THREAD, task, is_spared=True, work=job, future=future)
        self.scheduler.ask(wait, self.clock_ms)
        self._waiting[wait] = None
        job.add_done_callback(partial(self._thread_ended, wait), context=Context())
        future.add_done_callback(partial(self._thread_left, wait))
        return future

    def _thread_ended(self, wait: Wait, _: object) -> None:
        self.scheduler.on_ended(wait, _DONE, self.clock_ms)
        self._wake()

    def _thread_left(self, wait: Wait, future: asyncio.Future[Any]) -> None:
        if future.cancelled():
            self._waiting.pop(wait, None)
            self.scheduler.drop(wait, self.clock_ms)
            wait.work.cancel()
            self._wake()

    # Steps

    async def _begin(self, steps: list[Wait]) -> None:
        for step in steps:
            if step.future is None:  # the step's own task drives the run
                await self._do(step)
            else:
                task = self._watched.make(self._do_beside(step))
                self._steps[step] = task
                task.add_done_callback(partial(self._step_ended, step))

    async def _do_beside(self, step: Wait) -> None:
        await in_context(step.future.context or copy_context(), self._do(step))

    async def _once(self, step: Wait) -> Any:  # noqa: ANN401 - any result
        work: Work = step.work
        if not work.tries.in_thread or not may_block(work.call):
            return await super()._once(step)

        threads = self._threads or asyncio.Semaphore(THREADS_PER_RUN)
        self._threads = threads
        is_late = threads.locked()
        async with threads:
            if is_late:
                await self._pause_between(step, 0)  # the run may have to leave by now

            thread = InThread(work.call, self._hooks_of(step))
            task = asyncio.current_task()
            self._in_threads[task] = thread
            try:
                with self._time_limit(step):
                    sessions = self.run_backend.sessions
                    return await thread.result(sessions, partial(self._log_thread, step))
            finally:
                del self._in_threads[task]

    async def publish(self, name: str, data: bytes) -> None:
        if running_loop() is self._loop:  # false in the thread of a step
            await super().publish(name, data)
        else:
            asyncio.run_coroutine_threadsafe(super().publish(name, data), self._loop).result()

    def _log_thread(self, step: Wait) -> None:
        loss = self.run_backend.loss
        if loss is not None and loss.cause == "removed":
            log.warning(
                _GOES_ON,
                step.record,
                self.run_backend.view.id,
                extra={"code": "step_not_interrupted"},
            )
        elif loss is not None or self.run_backend.is_stopping:
            log.warning(
                "%s of run %s is in a thread, and cannot be interrupted: another worker may "
                "repeat it before it ends. Until then, this worker does not continue the run, and "
                "may be unable to exit. Set a timeout on the blocking call",
                step.record,
                self.run_backend.view.id,
                extra={"code": "step_not_interrupted"},
            )

    def _step_ended(self, step: Wait, task: asyncio.Task[None]) -> None:
        del self._steps[step]
        if task.cancelled():
            error = as_own(RuntimeError(f"{step.record} was cancelled, but not by its function"))
            self.scheduler.on_failed(step, error, self.clock_ms)
        self._wake()

    def _is_cancelling(self, step: Wait) -> bool:
        task = asyncio.current_task()
        return step.state is not State.RUNNING or (task is not None and task.cancelling() > 0)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def _report_slow(self, step: Wait) -> None:
        def record() -> None:
            task = self._loop.create_task(self._record_slow(step))
            self._reporting.add(task)
            task.add_done_callback(self._reporting.discard)

        with suppress(RuntimeError):  # the event loop has ended
            self._loop.call_soon_threadsafe(record, context=Context())

    def _on_slow_call(self, step: str, seconds: float) -> None:
        if seconds > _BLOCKED_S:
            log.warning(
                "the step %s has blocked all runs of this worker for %.1f s: give it a thread, "
                "with App(thread_steps=True) or app.step.options(thread=True)",
                step,
                seconds,
                extra={"code": "event_loop_blocked"},
            )


async def _call(function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - any result
    try:
        return await function()
    except SystemExit as error:  # it would stop the event loop
        raise exit_error(error) from error


async def _never() -> None:
    _abandoned.append(asyncio.current_task())
    await asyncio.Future()


def _ends_by_itself(wait: str) -> bool:
    """Whether a wait that is no event ends without the help of another task of the function."""
    return wait.endswith(("sleep", "acquire", IO))


def _has_turn(task: asyncio.Task[Any]) -> bool:
    future = internals.waiter_of(task)
    return type(future) is _Turn and not future.done()


def _pass_on(future: asyncio.Future[Any], job: asyncio.Future[Any]) -> None:
    """Give the result of a thread to the future that the function awaits."""
    if future.done() or job.cancelled():
        future.cancel()
    elif (error := job.exception()) is not None:
        future.set_exception(error)
    else:
        future.set_result(job.result())
