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
from traceback import format_exception
from typing import Any

import msgspec
from asgiref.sync import sync_to_async
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus
from django.tasks.signals import task_finished, task_started
from msgspec.structs import replace

from ritornello.django.tasks.finding import find_task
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
from ritornello.functions.core.interruptions import Later, found_in
from ritornello.functions.execution.activation import current, within
from ritornello.functions.values.final import mark_final
from ritornello.functions.world.cluster import ClusterWorld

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

    async def work(self, call: Callable[..., Awaitable[Any]]) -> Success | None:
        world, enqueued = self._world, self._enqueued
        # After a long `asyncio.sleep`, the run would begin again, and repeat the task's effects.
        world.pace = world.pace._replace(lone_timer_ms=sys.maxsize)
        # Errors up to the call are retried: in a deployment, another worker may have fitting code.
        self._task = await self._aside(partial(find_task, enqueued.task))
        check_arguments(self._task, enqueued.args, enqueued.kwargs)
        if isinstance(world, ClusterWorld):
            await self._begin(world)
        elif not self._activation.journal.unasked:
            return None  # `ritornello check` has nothing to replay, and must not cause effects
        result = self._result(TaskResultStatus.RUNNING)
        context = [TaskContext(task_result=result)] * self._task.takes_context
        token = enqueued_here.set(Counter())
        try:
            value = as_json(await call(result.task, *context, *result.args, **result.kwargs))
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            if self._has_left() or found_in(error, Later):
                raise
            failure = error if isinstance(error, Exception) else RuntimeError(repr(error))
            mark_final(failure)
            await self._fail(error)
            if failure is error:
                raise
            raise failure from error
        finally:
            enqueued_here.reset(token)
        self._progress = replace(self._progress, finished=self._definition.now_ms)
        if not self._has_left():
            await self._send(task_finished, TaskResultStatus.SUCCESSFUL, value)
        return Success(value, enqueued, self._progress)

    async def _begin(self, world: ClusterWorld) -> None:
        """Count an attempt, unless the run only continues after a wait."""
        if world.view.history:
            with within(None):
                self._progress = await read_progress(self._definition.access.client, world.view.id)
        was, now_ms = self._progress, self._definition.now_ms
        if not (was.workers and has_paused(world.view)):
            workers = (*was.workers, world.worker)
            await self._publish(Progress(workers, was.failures, was.started or now_ms, now_ms))
            await self._send(task_started, TaskResultStatus.RUNNING)

    def _has_left(self) -> bool:
        """Whether the activation is over, whatever the task returns or raises."""
        activation = self._activation
        end, step = activation.order.end, activation.order.failure
        if isinstance(end, Exception) and step is not None and end is step.error:
            mark_final(end)  # the task has tried to go on after a failed step
        return end is not None or self._world.loss is not None

    async def _fail(self, error: BaseException) -> None:
        kind, was = type(error), self._progress
        trace = "".join(format_exception(error))[-_TRACE_CHARS:]
        failure = Failure(
            f"{kind.__module__}.{kind.__qualname__}",
            trace.encode(errors="backslashreplace").decode(),
        )
        progress = replace(
            was,
            failures=(*was.failures, failure)[-_FAILURES_MAX:],
            finished=self._definition.now_ms,
            failed_epoch=self._world.view.epoch,
        )
        with suppress(RitornelloError):  # then readers take the error from the parked run
            await self._publish(progress)
        await self._send(task_finished, TaskResultStatus.FAILED)

    async def _publish(self, progress: Progress) -> None:
        self._progress = progress
        with within(None):
            await self._world.publish(PROGRESS, msgspec.json.encode(progress))

    async def _send(self, signal: Any, status: TaskResultStatus, value: Any = None) -> None:  # noqa: ANN401 - Django's
        """Send a signal. Django logs the errors of receivers, which must not repeat the task."""

        def send() -> None:
            result = self._result(status, value)
            signal.send_robust(type(result.task.get_backend()), task_result=result)

        if isinstance(self._world, ClusterWorld):
            await self._aside(send)

    def _result(self, status: TaskResultStatus, value: Any = None) -> TaskResult:  # noqa: ANN401 - any JSON
        id = self._world.view.key or self._world.view.id
        return result_of(self._task, id, self._enqueued, status, self._progress, value)

    async def _aside(self, call: Callable[[], Any]) -> Any:  # noqa: ANN401 - of any function
        """Make a call that may block, and is no event of the run."""
        with within(None):
            return await sync_to_async(call)() if self._definition.is_async else call()
