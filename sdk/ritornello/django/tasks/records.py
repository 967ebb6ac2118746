"""What the cluster keeps about a task, and how that becomes a `TaskResult`.

The only argument of a run is `Enqueued`. Workers publish their `Progress` as a value of the run. A
result replaces the journal, so a `Success` repeats both. Times are in ms since 1970.

Workers of several releases read these records. So a new field needs a default.
"""

import json
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from django.conf import settings
from msgspec import Struct

from ritornello.django.internals import set_return_value
from ritornello.django.tasks.library import (
    Task,
    TaskError,
    TaskResult,
    TaskResultStatus,
    normalize_json,
)

PROGRESS = "ritornello.task"  # name of the published value


class Enqueued(Struct, frozen=True):
    """A call of `enqueue`."""

    task: str  # the task's `module_path`
    args: list[Any]
    kwargs: dict[str, Any]
    backend: str
    queue: str
    priority: int
    run_after: str | None  # a date in ISO 8601
    at: int


class Failure(Struct, frozen=True):
    """An exception that has ended a task."""

    kind: str
    trace: str


class Progress(Struct, frozen=True):
    """The attempts of a task."""

    workers: tuple[str, ...] = ()  # one for each attempt
    failures: tuple[Failure, ...] = ()
    started: int | None = None
    attempted: int | None = None
    finished: int | None = None
    failed_epoch: int = 0  # the run's epoch when the last of `failures` happened


class Success(Struct, frozen=True):
    """The result of a task's run."""

    value: Any
    enqueued: Enqueued
    progress: Progress


def as_json(value: Any) -> Any:  # noqa: ANN401 - any value
    """Return a value as it is after a trip through JSON. Raises TypeError and ValueError."""
    text = json.dumps(normalize_json(value), allow_nan=False, ensure_ascii=False)
    return json.loads(text.encode())


def result_of(
    task: Task,
    id: str,
    enqueued: Enqueued,
    status: TaskResultStatus,
    progress: Progress,
    value: Any = None,  # noqa: ANN401 - any JSON
) -> TaskResult:
    """Describe a task as Django does."""
    task_result = TaskResult(
        task=replace(
            task,
            backend=enqueued.backend,
            queue_name=enqueued.queue,
            priority=enqueued.priority,
            run_after=enqueued.run_after and datetime.fromisoformat(enqueued.run_after),
        ),
        id=id,
        status=status,
        enqueued_at=_date(enqueued.at),
        started_at=_date(progress.started),
        last_attempted_at=_date(progress.attempted),
        finished_at=_date(progress.finished),
        args=enqueued.args,
        kwargs=enqueued.kwargs,
        backend=enqueued.backend,
        errors=[
            TaskError(exception_class_path=failure.kind, traceback=failure.trace)
            for failure in progress.failures
        ],
        worker_ids=[*progress.workers],
    )
    set_return_value(task_result, value)
    return task_result


def _date(at_ms: int | None) -> datetime | None:
    if at_ms is None:
        return None
    return datetime.fromtimestamp(at_ms / 1000, UTC if settings.USE_TZ else None)
