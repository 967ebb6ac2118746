"""Runs tasks on a worker. A task is the body of a durable function, so it can use steps.

Unlike that of other functions, this body may have effects. So nothing here is a step, and nothing
makes the run begin again, unless the task asks for it or loses its worker.
"""

import inspect
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import takewhile
from traceback import format_exception
from typing import Any, TypeVar

import msgspec
from asgiref.sync import sync_to_async
from msgspec.structs import replace

from ritornello.django.tasks.finding import find_task
from ritornello.django.tasks.library import (
    Task,
    TaskContext,
    TaskResult,
    TaskResultStatus,
    signals,
    task_backends,
)
from ritornello.django.tasks.options import Retries, own_options
from ritornello.django.tasks.reading import has_paused, read_progress
from ritornello.django.tasks.records import (
    PROGRESS,
    Enqueued,
    Failure,
    Progress,
    Success,
    as_json,
    result_of,
)
from ritornello.errors import RitornelloError
from ritornello.front import run
from ritornello.functions.core.allowance import Allowance
from ritornello.functions.core.interruptions import Later, found_in
from ritornello.functions.definition import Definition
from ritornello.functions.execution.activation import Activation, current, within
from ritornello.functions.values.final import is_final, mark_final
from ritornello.functions.world.cluster import ClusterWorld
from ritornello.functions.world.interface import World
from ritornello.held import TOLD_TO_STOP
from ritornello.runs.failures import all_failures
from ritornello.verdicts import Park

T = TypeVar("T")

_DEATHS_MAX = 20
_FAILURES_MAX = 10
_TRACE_CHARS = 16_000  # so that all failures fit into a published value

enqueued_here: ContextVar[Counter[bytes] | None] = ContextVar("ritornello_enqueued", default=None)
"""In a task: how often it has made each call of `enqueue` since it began from the top."""


def run_task(enqueued: Enqueued) -> Success | None:  # noqa: ARG001 - for `for_run`
    """Run a task of django.tasks."""

    async def call(task: Task, /, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - of any task
        return task.call(*args, **kwargs)

    return run(_work(call))


async def run_async_task(enqueued: Enqueued) -> Success | None:  # noqa: ARG001 - for `for_run`
    """Run an async task of django.tasks."""
    return await _work(Task.acall)


async def _work(call: Callable[..., Awaitable[Any]]) -> Success | None:
    caller = current.get()
    assert caller is not None  # noqa: S101 - only workers call these functions
    activation = caller.activation
    assert isinstance(activation.definition, _OfTask)  # noqa: S101 - likewise
    return await _Execution(activation.definition, activation.world).work(activation, call)


def check_arguments(task: Task, args: list[Any], kwargs: dict[str, Any]) -> None:
    """Raise TypeError if the arguments do not fit the task."""
    try:
        signature = inspect.signature(task.func, follow_wrapped=False)  # a wrapper may add some
        signature.bind(*[None] * task.takes_context, *args, **kwargs)
    except TypeError as error:
        raise TypeError(f"{task.module_path}: {error}") from None


def make_queue(definition: Definition) -> None:
    """Let each run of a function have the options of its task."""

    async def for_run(enqueued: Enqueued) -> Definition:
        return await _aside(definition, partial(_OfTask, definition, enqueued))

    definition.for_run = for_run
    # This counts before the task's module is imported, because that may be what kills workers.
    definition.allowance = Allowance(same_death=_DEATHS_MAX)


class _OfTask(Definition):
    """The definition of a queue, with the options of one task."""

    def __init__(self, queue: Definition, enqueued: Enqueued) -> None:
        """Raises `InvalidTask`, TypeError for wrong arguments, and errors of the task's module."""
        vars(self).update(vars(queue))
        self.enqueued = enqueued
        self.task = find_task(enqueued.task)
        check_arguments(self.task, enqueued.args, enqueued.kwargs)
        backend = task_backends[enqueued.backend].options
        own = own_options(self.task, backend)
        self.retries = retries = Retries.of(backend | own)
        self.attempts = retries.attempts or queue.attempts
        self.allowance = Allowance(retries.attempts or 1, self.attempts, same_death=_DEATHS_MAX)
        self.package = self.task.module_path.partition(".")[0]
        self.final += retries.final
        self.timeout_s = retries.timeout_s
        self._has_pauses = "pause" in own or "pause_max" in own  # or an operator can change them

    def pause_s(self, failures: int) -> float | None:
        return self.retries.pause_s(failures) if self._has_pauses else None

    async def timed_out(self, world: World, reason: str) -> None:
        await _Execution(self, world).time_out(reason)


class _Execution:
    """One activation of a task's run."""

    def __init__(self, definition: _OfTask, world: World) -> None:
        self._world = world
        self._definition = definition
        self._enqueued = definition.enqueued
        self._task = definition.task
        self._retries = definition.retries
        self._progress = Progress()

    async def time_out(self, reason: str) -> None:
        """Tell Django that the last attempt has timed out."""
        await self._read_progress()
        await self._fail(TimeoutError(reason), is_last=True)

    async def work(
        self, activation: Activation, call: Callable[..., Awaitable[Any]]
    ) -> Success | None:
        world, enqueued = self._world, self._enqueued
        # After a long `asyncio.sleep`, the run would begin again, and repeat the task's effects.
        world.pace = world.pace._replace(lone_timer_ms=sys.maxsize)
        if isinstance(world, ClusterWorld):
            await self._begin(world)
        elif not activation.journal.unasked:
            return None  # `ritornello check` has nothing to replay, and must not cause effects
        result = self._result(TaskResultStatus.RUNNING)
        context = [TaskContext(task_result=result)] * self._task.takes_context
        if self._retries.timeout_s is not None:
            world.limit(self._retries.timeout_s)
        token = enqueued_here.set(Counter())
        try:
            value = as_json(await call(result.task, *context, *result.args, **result.kwargs))
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            if self._has_left(activation) or found_in(error, Later):
                raise
            failure = error if isinstance(error, Exception) else RuntimeError(repr(error))
            if self._retries.attempts is None:
                mark_final(failure)
            await self._fail(error, is_last=self._is_last(failure))
            if failure is error:
                raise
            raise failure from error
        finally:
            enqueued_here.reset(token)
        self._progress = replace(self._progress, finished=self._definition.now_ms)
        if not self._has_left(activation):
            await self._send("task_finished", TaskResultStatus.SUCCESSFUL, value)
        return Success(value, enqueued, self._progress)

    def _is_last(self, error: Exception) -> bool:
        """Whether no attempt follows this error."""
        definition = self._definition
        is_fatal = found_in(error, Park) is not None or is_final(error, definition.final)
        return is_fatal or self._world.failures >= definition.attempts

    async def _read_progress(self) -> None:
        definition, view = self._definition, self._world.view
        if view.history:
            with within(None):
                self._progress = await read_progress(definition.access, definition.name, view.id)

    async def _begin(self, world: ClusterWorld) -> None:
        """Count an attempt, unless the run only continues after a wait or between two steps."""
        await self._read_progress()
        was, now_ms = self._progress, self._definition.now_ms
        if not (was.workers and (has_paused(world.view) or self._was_returned())):
            workers = (*was.workers, world.worker)
            await self._publish(Progress(workers, was.failures, was.started or now_ms, now_ms))
            await self._send("task_started", TaskResultStatus.RUNNING)

    def _was_returned(self) -> bool:
        """Whether a worker has given the run back in an attempt that is counted already.

        A task that was interrupted gets a new number, which tells it that it may have had effects.
        """
        history = self._world.view.history
        returns = takewhile(lambda one: one.cause == "shutdown", reversed(history))
        if any(one.reason == TOLD_TO_STOP for one in returns):
            return False
        ended = max(all_failures(history), self._world.failures - 1)
        return history[-1].cause == "shutdown" and len(self._progress.workers) > ended

    def _has_left(self, activation: Activation) -> bool:
        """Whether the activation is over, whatever the task returns or raises."""
        end, step = activation.order.end, activation.order.failure
        has_gone_on = step is not None and end is step.error  # after a failed step
        if isinstance(end, Exception) and has_gone_on and self._retries.attempts is None:
            mark_final(end)
        return end is not None or self._world.loss is not None

    async def _fail(self, error: BaseException, *, is_last: bool) -> None:
        kind, was = type(error), self._progress
        trace = "".join(format_exception(error))[-_TRACE_CHARS:]
        failure = Failure(
            f"{kind.__module__}.{kind.__qualname__}",
            trace.encode(errors="backslashreplace").decode(),
        )
        progress = replace(
            was,
            failures=(*was.failures, failure)[-_FAILURES_MAX:],
            finished=self._definition.now_ms if is_last else None,
            failed_epoch=self._world.view.epoch,
        )
        with suppress(RitornelloError):  # then readers take the error from the parked run
            await self._publish(progress)
        if is_last:
            await self._send("task_finished", TaskResultStatus.FAILED)

    async def _publish(self, progress: Progress) -> None:
        self._progress = progress
        with within(None):
            await self._world.publish(PROGRESS, msgspec.json.encode(progress))

    async def _send(self, signal: str, status: TaskResultStatus, value: Any = None) -> None:  # noqa: ANN401 - any JSON
        """Send a signal. Django logs the errors of receivers, which must not repeat the task."""

        def send() -> None:
            result = self._result(status, value)
            for one in signals(signal):
                one.send_robust(type(result.task.get_backend()), task_result=result)

        if isinstance(self._world, ClusterWorld):
            await _aside(self._definition, send)

    def _result(self, status: TaskResultStatus, value: Any = None) -> TaskResult:  # noqa: ANN401 - any JSON
        id = self._world.view.key or self._world.view.id
        return result_of(self._task, id, self._enqueued, status, self._progress, value)


async def _aside(definition: Definition, call: Callable[[], T]) -> T:
    """Make a call that may block, and is no event of the run."""
    with within(None):
        return await sync_to_async(call)() if definition.is_async else call()
