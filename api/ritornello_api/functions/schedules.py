"""The schedules of functions. Each is the session with the key `schedule`, whose call has a time.

A function without workers may be deleted, or its workers may be down. So the cluster ends its
schedule only if it can restore that schedule later.
"""

import logging
import sys
from collections.abc import Iterator
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from ritornello_api.functions.declarations import decoded
from ritornello_api.node.gateway import Gateway
from ritornello_api.node.readonly import Worker
from ritornello_runs.records import Call, call_of, error_in
from ritornello_state import Cause, Phase
from ritornello_state.limits import REMOVED_CALL_BYTES_MAX, TIME_MAX_MS
from ritornello_state.operations import Abandon, New, OnConflict, Received
from ritornello_state.records import SCHEDULE_KEY

RemovedBy = Literal["worker", "cancel"]

_ERROR_CHARS = 300
_AT_ONCE = 200  # themes to read before the event loop can do other work
_UNSERVED_MS = 600_000  # how long a due run waits for a worker before its schedule ends

_log = logging.getLogger(__name__)


class Plan(NamedTuple):
    """The session of a schedule, or how it was removed."""

    session_id: int = 0  # 0 if the session is missing or done
    at_ms: int | None = None
    has_begun: bool = False
    error: str = ""  # set from a failure until the next success
    removed_by: RemovedBy | None = None
    removed_ms: int | None = None


def plan_of(gateway: Gateway, theme: int) -> Plan:
    """The state of a function's schedule."""
    session = gateway.schedule(theme)
    if session is None:
        function = gateway.function(theme)
        removal = None if function is None else function.removal
        if removal is None:
            return Plan()
        by: RemovedBy = "worker" if removal.is_abandoned else "cancel"
        return Plan(0, _call_in(removal.call).at, removal.has_begun, "", by, removal.at_ms)

    call = _call_in(session.chunks[0] if session.chunks else b"")
    error = call.failing
    if call.at is not None:
        for entry in session.history:
            # Ignore the failures of earlier rounds, which ended before this round was due.
            if entry.cause == Cause.FAILED and entry.last_ms >= (call.due_ms or 0):
                error = entry.reason or "it has failed"
        if session.phase is Phase.PARKED:
            error = session.last_reason or "it is parked"

    line = error_in(error).strip().partition("\n")[0][:_ERROR_CHARS]
    return Plan(session.session_id, call.at, len(session.chunks) > 1, line)


async def failing_schedules(gateway: Gateway) -> list[int]:
    """The themes whose schedule is failing, whether they are declared or not."""
    failing: list[int] = []
    for number, theme in enumerate(gateway.some_theme_ids(sys.maxsize), 1):
        if gateway.schedule(theme) is not None and plan_of(gateway, theme).error:
            failing.append(theme)
        if not number % _AT_ONCE:
            await gateway.turns.pause()
    return failing


def end_unserved(gateway: Gateway, worker: Worker) -> Iterator[Abandon | Received]:
    """End the schedules that have waited for long, while only other functions had workers."""
    since_ms = gateway.now_ms - _UNSERVED_MS
    if worker.started_ms > since_ms or worker.worker_id != min(gateway.state.workers):
        return  # only one worker's renewals need to trigger this check

    for theme in list(gateway.state.functions):
        session = gateway.schedule(theme)
        function = gateway.function(theme)
        if not session or not function or function.worker_count or session.due_ms > since_ms:
            continue

        # `bring_back` can restore only the call. So a run with records or unread messages must
        # stay.
        chunk = gateway.first_chunk(session.session_id)
        call = _call_in(chunk)
        messages = gateway.state.messages(session.session_id)
        used = [
            message for message in messages if message.is_notice or message.number in call.received
        ]
        used_bytes = sum(message.size_bytes for message in used)
        is_only_call = session.data_bytes - used_bytes == len(chunk) <= REMOVED_CALL_BYTES_MAX
        if call.at and is_only_call and session.phase is Phase.READY:
            _log.warning("ending the schedule of %s, which has no worker", call.function)
            abandon = Abandon(session.session_id, None, session.revision)
            # A message can still arrive, without changing the revision. `Received` keeps it.
            yield Received(tuple(message.number for message in used), abandon)


def bring_back(gateway: Gateway, theme: int) -> New | None:
    """Undo `end_unserved` for a function that is about to get a worker again."""
    function = gateway.function(theme)
    plan = plan_of(gateway, theme)
    if not function or not function.removal or plan.removed_by != "worker" or plan.has_begun:
        return None
    if function.worker_count or not plan.at_ms or not decoded(function.deciding.body).schedule:
        return None

    call = replace(_call_in(function.removal.call), received=[])  # the session has no messages
    data = msgspec.json.encode(call)
    on_conflict = OnConflict.RETURN_EXISTING
    return New(theme, SCHEDULE_KEY, data, repeat_after_ms=0, on_conflict=on_conflict)


def _call_in(chunk: bytes) -> Call:
    """The call of a schedule. It is empty for any other data."""
    call = call_of(chunk)
    if call is None or not call.function:
        return Call("")
    has_valid_time = 0 <= (call.at or -1) <= TIME_MAX_MS
    return call if has_valid_time else Call("")
