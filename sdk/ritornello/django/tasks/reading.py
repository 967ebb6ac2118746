"""Reads the state of a task."""

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from ritornello.calls import session_of
from ritornello.django.outbox import waiting
from ritornello.django.tasks.finding import find_task
from ritornello.django.tasks.library import TaskResult, TaskResultStatus
from ritornello.django.tasks.records import (
    PROGRESS,
    Enqueued,
    Failure,
    Progress,
    Success,
    result_of,
)
from ritornello.errors import SessionNotFound
from ritornello.front import run
from ritornello.functions.core.ending import last_end
from ritornello.functions.definition import Definition
from ritornello.functions.views import status_of
from ritornello.functions.world.access import Access
from ritornello.functions.world.opening import Opener
from ritornello.models import SessionView
from ritornello.runs.records import Call

_PARKED = "ritornello.errors.RunParked"
_REFUSED = "ritornello.errors.RitornelloError"


async def read_progress(access: Access, function: str, id: str) -> Progress:
    """Read what the workers of a run have published."""
    value = session_of(await access.client.ask({"op": "get", "id": id, "value": PROGRESS})).value
    if value is None:
        return Progress()
    return msgspec.json.decode(await access.large_of(function).plain(value, "value"), type=Progress)


def has_paused(view: SessionView) -> bool:
    """Whether a run has last left its worker to wait, which does not end an attempt."""
    last = last_end(view)
    return last is not None and last.cause == "requested"


def read_task(definition: Definition, id: str) -> TaskResult:
    """Read a task from the cluster, or from an outbox. Raises `SessionNotFound`."""
    with suppress(SessionNotFound):
        return _read_run(definition, id)
    row = waiting(definition.name, id)
    if row is None:
        return _read_run(definition, id)  # it may have just left the outbox
    chunk, refusal = row
    progress = Progress(failures=(Failure(_REFUSED, refusal),) if refusal else ())
    return _read_call(definition, id, chunk, TaskResultStatus.READY, progress)


def _read_run(definition: Definition, id: str) -> TaskResult:
    access = definition.access.backend.sync
    client = access.client
    view = run(client.get((definition.theme, id)))
    if view.phase == "done":
        data = run(access.large_of(definition.name).plain(view.data, "result"))
        done = msgspec.json.decode(data, type=Success)
        task, status = find_task(done.enqueued.task), TaskResultStatus.SUCCESSFUL
        return result_of(task, id, done.enqueued, status, done.progress, done.value)
    progress = run(read_progress(access, definition.name, view.id))
    if view.phase != "parked":
        is_running = view.phase == "active" or (has_paused(view) and bool(progress.workers))
        status = TaskResultStatus.RUNNING if is_running else TaskResultStatus.READY
        progress = replace(progress, finished=None)  # a failed task may have been unparked
    else:
        status = TaskResultStatus.FAILED
        if progress.failed_epoch != view.epoch:  # no exception of the task has parked it
            view = Opener(access.backend.secrets, definition.name).session(view)
            trace = f"{status_of(view).trace}{_PARKED}: {view.history[-1].reason}\n"
            failures = (*progress.failures, Failure(_PARKED, trace))
            progress = replace(progress, failures=failures, finished=view.updated_ms)
    return _read_call(definition, id, view.chunks[0], status, progress)


def _read_call(
    definition: Definition, id: str, chunk: bytes, status: TaskResultStatus, progress: Progress
) -> TaskResult:
    """Describe a task by the first chunk of its run."""
    call = msgspec.json.decode(chunk, type=Call)
    if isinstance(call.args, str):
        call = run(definition.access.backend.sync.large_of(definition.name).with_arguments(call))
    enqueued: Enqueued = definition.arguments(call)[0][0]
    return result_of(find_task(enqueued.task), id, enqueued, status, progress)
