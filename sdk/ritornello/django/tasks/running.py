"""Runs tasks on a worker. A task is the body of a durable function, so it can use steps.

Unlike that of other functions, this body may have effects. So nothing here is a step, and nothing
makes the run begin again, unless the task asks for it or loses its worker.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeVar

import msgspec
from asgiref.sync import sync_to_async
from msgspec.structs import replace

from ritornello.django.tasks.library import (
    Task,
    TaskContext,
    TaskResult,
    TaskResultStatus,
    signals,
    task_backends,
)
from ritornello.django.tasks.lookup import find_task
from ritornello.django.tasks.options import Retries, own_options
from ritornello.django.tasks.reading import progress_in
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
from ritornello.functions.for_tasks import (
    ActiveRun,
    HeldRun,
    QueuedTask,
    as_own,
    mark_final,
    outside_of_run,
)
from ritornello.sessions.bridge import run
from ritornello.values.annotations import signature_of

T = TypeVar("T")

_FAILURES_MAX = 10
_TRACE_CHARS = 16_000  # so that all failures fit into a published value

enqueued_here: ContextVar[Counter[bytes] | None] = ContextVar("ritornello_enqueued", default=None)
"""In a task: how often it has made each call of `enqueue` since it began from the top."""


def run_task(enqueued: Enqueued) -> Success | None:  # noqa: ARG001 - `load_task` reads it
    """Run a task of django.tasks."""

    async def call(task: Task, /, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - any task
        return task.call(*args, **kwargs)

    return run(_work(call))


async def run_async_task(enqueued: Enqueued) -> Success | None:  # noqa: ARG001 - `load_task` reads it
    """Run an async task of django.tasks."""
    return await _work(Task.acall)


async def _work(call: Callable[..., Awaitable[Any]]) -> Success | None:
    active = ActiveRun()
    assert isinstance(active.task, _LoadedTask)  # noqa: S101 - only workers call these functions
    return await _Execution(active.task, active).work(active, call)


def check_arguments(task: Task, args: list[Any], kwargs: dict[str, Any]) -> None:
    """Raise TypeError if the arguments do not fit the task."""
    try:
        # Use the wrapper's signature, because a wrapper may add arguments.
        signature = signature_of(task.func, follow_wrapped=False)
        signature.bind(*[None] * task.takes_context, *args, **kwargs)
    except TypeError as error:
        raise as_own(TypeError(f"{task.module_path}: {error}")) from None


async def load_task(enqueued: Enqueued, *, is_async: bool) -> QueuedTask:
    """Import the task of a run, and read its options."""
    return await _aside(partial(_LoadedTask, enqueued), is_async=is_async)


class _LoadedTask(QueuedTask):
    """A task of Django, with its options and the arguments of one run."""

    def __init__(self, enqueued: Enqueued) -> None:
        """Raises `InvalidTask`, TypeError for wrong arguments, and errors of the task's module."""
        self.enqueued = enqueued
        self.task = find_task(enqueued.task)
        check_arguments(self.task, enqueued.args, enqueued.kwargs)
        self.package = self.task.module_path.partition(".")[0]

        backend_options = task_backends[enqueued.backend].options
        task_options = own_options(self.task, backend_options)
        self.retries = Retries.of(backend_options | task_options)
        self.attempts = self.retries.attempts
        self.final = self.retries.final
        self.timeout_s = self.retries.timeout_s
        # A task without pauses of its own has those of its queue, which an operator can change.
        self._has_pauses = "repeat_ms" in task_options or "repeat_cap_ms" in task_options

    def pause_s(self, failures: int) -> float | None:
        return self.retries.pause_s(failures) if self._has_pauses else None

    async def on_last_timeout(self, held: HeldRun, reason: str) -> None:
        await _Execution(self, held).time_out(reason)


class _Execution:
    """One activation of a task's run."""

    def __init__(self, loaded: _LoadedTask, held: HeldRun) -> None:
        self._run = held
        self._enqueued = loaded.enqueued
        self._task = loaded.task
        self._retries = loaded.retries
        self._progress = Progress()

    async def time_out(self, reason: str) -> None:
        """Tell Django that the last attempt has timed out."""
        await self._read_progress()
        await self._fail(as_own(TimeoutError(reason)), is_last=True)

    async def work(self, active: ActiveRun, call: Callable[..., Awaitable[Any]]) -> Success | None:
        # After a long `asyncio.sleep`, the run would begin again, and repeat the task's effects.
        active.stay_during_timers()
        if active.is_real:
            await self._begin()
        elif not active.has_records_to_replay:
            return None  # `ritornello check` has nothing to replay, and must not cause effects

        result = self._result(TaskResultStatus.RUNNING)
        context = [TaskContext(task_result=result)] * self._task.takes_context
        if self._retries.timeout_s is not None:
            active.limit(self._retries.timeout_s)

        token = enqueued_here.set(Counter())
        try:
            value = as_json(await call(result.task, *context, *result.args, **result.kwargs))
        except KeyboardInterrupt, GeneratorExit:
            raise
        except BaseException as error:
            if self._has_left(active) or active.is_postponed_by(error):
                raise

            failure = error if isinstance(error, Exception) else RuntimeError(repr(error))
            if self._retries.attempts is None:
                mark_final(failure)
            await self._fail(error, is_last=active.is_last_failure(failure))
            if failure is error:
                raise
            raise failure from error
        finally:
            enqueued_here.reset(token)

        self._progress = replace(self._progress, finished=self._run.now_ms)
        if not self._has_left(active):
            await self._send("task_finished", TaskResultStatus.SUCCESSFUL, value)
        return Success(value, self._enqueued, self._progress)

    async def _read_progress(self) -> None:
        if self._run.view.history:
            self._progress = progress_in(await self._run.read_value(PROGRESS))

    async def _begin(self) -> None:
        """Count an attempt, unless the run only continues after a wait or between two steps."""
        await self._read_progress()
        earlier = self._progress
        now_ms = self._run.now_ms
        if not self._run.continues_attempt(len(earlier.workers)):
            workers = (*earlier.workers, self._run.worker)
            await self._publish(
                Progress(workers, earlier.failures, earlier.started or now_ms, now_ms)
            )
            await self._send("task_started", TaskResultStatus.RUNNING)

    def _has_left(self, active: ActiveRun) -> bool:
        """Whether the activation is over, whatever the task returns or raises."""
        error = active.ignored_error
        if error is not None and self._retries.attempts is None:
            mark_final(error)
        return active.is_over

    async def _fail(self, error: BaseException, *, is_last: bool) -> None:
        kind = type(error)
        earlier = self._progress
        trace = self._run.trace_of(error, _TRACE_CHARS)
        failure = Failure(f"{kind.__module__}.{kind.__qualname__}", trace)
        progress = replace(
            earlier,
            failures=(*earlier.failures, failure)[-_FAILURES_MAX:],
            finished=self._run.now_ms if is_last else None,
            failed_epoch=self._run.view.epoch,
        )
        with suppress(RitornelloError):  # then readers take the error from the parked run
            await self._publish(progress)
        if is_last:
            await self._send("task_finished", TaskResultStatus.FAILED)

    async def _publish(self, progress: Progress) -> None:
        self._progress = progress
        await self._run.publish(PROGRESS, msgspec.json.encode(progress))

    async def _send(self, signal: str, status: TaskResultStatus, value: Any = None) -> None:  # noqa: ANN401 - any JSON
        """Send a signal. Django logs the errors of receivers, which must not repeat the task."""

        def send() -> None:
            result = self._result(status, value)
            for library_signal in signals(signal):
                library_signal.send_robust(type(result.task.get_backend()), task_result=result)

        if self._run.is_real:
            await _aside(send, is_async=self._run.is_async)

    def _result(self, status: TaskResultStatus, value: Any = None) -> TaskResult:  # noqa: ANN401 - any JSON
        id = self._run.view.key or self._run.view.id
        return result_of(self._task, id, self._enqueued, status, self._progress, value)


async def _aside(call: Callable[[], T], *, is_async: bool) -> T:
    """Make a call that may block, and is no event of the run."""
    with outside_of_run():
        return await sync_to_async(call)() if is_async else call()
