"""Runs tasks on a worker. A task is the body of a durable function, so it can use steps.

Unlike that of other functions, this body may have effects. So nothing here is a step, and nothing
makes the run begin again, unless the task asks for it or loses its worker.
"""

import inspect
import re
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from traceback import format_exception
from typing import Any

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
from ritornello.functions.core.admission import KEEP_APART
from ritornello.functions.core.ending import last_end
from ritornello.functions.core.interruptions import Later, found_in
from ritornello.functions.execution.activation import current, within
from ritornello.functions.values.final import is_final, mark_final
from ritornello.functions.world.cluster import ClusterWorld
from ritornello.functions.world.suspects import is_death
from ritornello.runs.failures import LOSS, LOST
from ritornello.runs.records import in_a_row
from ritornello.verdicts import Park

_OVERDUE = re.compile("(the step .+ was )?not done within")  # how the reason of a timeout begins
_LOSSES_MAX = 20
_FAILURES_MAX = 10
_TRACE_CHARS = 16_000  # so that all failures fit into a published value

enqueued_here: ContextVar[Counter[bytes] | None] = ContextVar("ritornello_enqueued", default=None)
"""In a task: how often it has made each call of `enqueue` since it began from the top."""


def run_task(enqueued: Enqueued) -> Success | None:
    """Run a task of django.tasks."""

    async def call(task: Task, /, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - of any task
        return task.call(*args, **kwargs)

    return run(_Execution(enqueued).work(call))


async def run_async_task(enqueued: Enqueued) -> Success | None:
    """Run an async task of django.tasks."""
    return await _Execution(enqueued).work(Task.acall)


def check_arguments(task: Task, args: list[Any], kwargs: dict[str, Any]) -> None:
    """Raise TypeError if the arguments do not fit the task."""
    try:
        signature = inspect.signature(task.func, follow_wrapped=False)  # a wrapper may add some
        signature.bind(*[None] * task.takes_context, *args, **kwargs)
    except TypeError as error:
        raise TypeError(f"{task.module_path}: {error}") from None


class _Execution:
    """One activation of a task's run."""

    def __init__(self, enqueued: Enqueued) -> None:
        caller = current.get()
        assert caller is not None  # noqa: S101 - only workers call these functions
        self._activation = caller.activation
        self._world = caller.activation.world
        self._definition = caller.activation.definition
        self._enqueued = enqueued
        self._progress = Progress()
        self._task: Task
        self._retries: Retries

    async def work(self, call: Callable[..., Awaitable[Any]]) -> Success | None:
        world, enqueued = self._world, self._enqueued
        # After a long `asyncio.sleep`, the run would begin again, and repeat the task's effects.
        world.pace = world.pace._replace(lone_timer_ms=sys.maxsize)
        # Errors up to the call are retried: in a deployment, another worker may have fitting code.
        self._check_losses()
        await self._aside(self._find)
        with within(None):  # again, because the task's own attempts are known only now
            is_admitted = await world.admit(self._definition.attempts, is_task=True)
        if not is_admitted:
            self._activation.order.stop(KEEP_APART, at_once=True)
            return None
        if isinstance(world, ClusterWorld):
            await self._begin(world)
        elif not self._activation.journal.unasked:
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
            if self._has_left() or found_in(error, Later):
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
        if not self._has_left():
            await self._send("task_finished", TaskResultStatus.SUCCESSFUL, value)
        return Success(value, enqueued, self._progress)

    def _check_losses(self) -> None:
        """Give up before the task's module is imported, because that may be what kills workers."""
        last = last_end(self._world.view)
        if last and is_death(last) and min(last.times, self._world.failures - 1) >= _LOSSES_MAX:
            raise Park(in_a_row(self._world.failures - 1, LOSS))

    def _find(self) -> None:
        """Find the task, and give its options to this attempt."""
        self._task = find_task(self._enqueued.task)
        check_arguments(self._task, self._enqueued.args, self._enqueued.kwargs)
        backend = task_backends[self._enqueued.backend].options
        own = own_options(self._task, backend)
        retries = self._retries = Retries.of(backend | own)
        definition = self._activation.definition = self._definition = copy(self._definition)
        definition.attempts = retries.attempts or definition.attempts
        definition.package = self._task.module_path.partition(".")[0]
        definition.final += retries.final
        definition.timeout_s = retries.timeout_s
        if "pause" in own or "pause_max" in own:  # otherwise, an operator can change the pauses
            self._world.pause_s = retries.pause_s(self._world.failures)

    async def _check_attempts(self) -> None:
        """Give up if a timeout or the death of a worker has used up the attempts."""
        last, failures = last_end(self._world.view), self._world.failures - 1
        if last is None or not failures:
            return
        if last.cause == "failed" and _OVERDUE.match(last.reason):
            if failures >= (self._retries.attempts or 1):
                await self._fail(TimeoutError(last.reason), is_last=True)
                raise Park(in_a_row(failures, last.reason))
        elif is_death(last) and failures >= self._definition.attempts:
            raise Park(in_a_row(failures, LOSS if last.cause in LOST else last.reason))

    def _is_last(self, error: Exception) -> bool:
        """Whether no attempt follows this error."""
        definition = self._definition
        is_fatal = found_in(error, Park) is not None or is_final(error, definition.final)
        return is_fatal or self._world.failures >= definition.attempts

    async def _begin(self, world: ClusterWorld) -> None:
        """Count an attempt, unless the run only continues after a wait."""
        if world.view.history:
            access = self._definition.access
            with within(None):
                self._progress = await read_progress(access, self._definition.name, world.view.id)
        await self._check_attempts()
        was, now_ms = self._progress, self._definition.now_ms
        if not (was.workers and has_paused(world.view)):
            workers = (*was.workers, world.worker)
            await self._publish(Progress(workers, was.failures, was.started or now_ms, now_ms))
            await self._send("task_started", TaskResultStatus.RUNNING)

    def _has_left(self) -> bool:
        """Whether the activation is over, whatever the task returns or raises."""
        activation = self._activation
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
            await self._aside(send)

    def _result(self, status: TaskResultStatus, value: Any = None) -> TaskResult:  # noqa: ANN401 - any JSON
        id = self._world.view.key or self._world.view.id
        return result_of(self._task, id, self._enqueued, status, self._progress, value)

    async def _aside(self, call: Callable[[], Any]) -> Any:  # noqa: ANN401 - of any function
        """Make a call that may block, and is no event of the run."""
        with within(None):
            return await sync_to_async(call)() if self._definition.is_async else call()
