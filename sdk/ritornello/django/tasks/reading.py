"""Reads the state of a task."""

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from ritornello.django.outbox import waiting
from ritornello.django.tasks.library import TaskResult, TaskResultStatus
from ritornello.django.tasks.lookup import find_task
from ritornello.django.tasks.records import (
    PROGRESS,
    Enqueued,
    Failure,
    Progress,
    Success,
    result_of,
)
from ritornello.errors import SessionNotFound
from ritornello.functions.for_tasks import Definition, QueueReader, has_paused

_PARKED = "ritornello.errors.RunParked"
_REFUSED = "ritornello.errors.RitornelloError"


def progress_in(value: bytes | None) -> Progress:
    """Decode what the workers of a run have published, if anything."""
    return Progress() if value is None else msgspec.json.decode(value, type=Progress)


def read_task(definition: Definition, id: str) -> TaskResult:
    """Read a task from the cluster, or from an outbox. Raises `SessionNotFound`."""
    reader = QueueReader(definition)
    with suppress(SessionNotFound):
        return _read_run(reader, id)
    row = waiting(definition.name, id)
    if row is None:
        return _read_run(reader, id)  # the task may have just left the outbox
    chunk, refusal = row
    progress = Progress(failures=(Failure(_REFUSED, refusal),) if refusal else ())
    return _read_call(reader, id, chunk, TaskResultStatus.READY, progress)


def _read_run(reader: QueueReader, id: str) -> TaskResult:
    view = reader.view(id)
    if view.phase == "done":
        done = msgspec.json.decode(reader.result(view), type=Success)
        task = find_task(done.enqueued.task)
        status = TaskResultStatus.SUCCESSFUL
        return result_of(task, id, done.enqueued, status, done.progress, done.value)

    progress = progress_in(reader.value(view, PROGRESS))
    if view.phase != "parked":
        is_running = view.phase == "active" or (has_paused(view) and bool(progress.workers))
        status = TaskResultStatus.RUNNING if is_running else TaskResultStatus.READY
        progress = replace(progress, finished=None)  # a failed task may have been unparked
    else:
        status = TaskResultStatus.FAILED
        if progress.failed_epoch != view.epoch:  # no exception of the task has parked it
            last_trace, reason = reader.trace_and_reason(view)
            trace = f"{last_trace}{_PARKED}: {reason}\n"
            failures = (*progress.failures, Failure(_PARKED, trace))
            progress = replace(progress, failures=failures, finished=view.updated_ms)
    return _read_call(reader, id, view.chunks[0], status, progress)


def _read_call(
    reader: QueueReader, id: str, chunk: bytes, status: TaskResultStatus, progress: Progress
) -> TaskResult:
    """Describe a task by the first chunk of its run."""
    enqueued: Enqueued = reader.arguments(chunk)[0]
    return result_of(find_task(enqueued.task), id, enqueued, status, progress)
