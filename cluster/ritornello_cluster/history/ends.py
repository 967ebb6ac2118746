"""Makes the row for an ended session.

This reads only the call and the last error. The journal is stored as it is, and decoded when
somebody asks for it. Any client can write a session, so no data may make this fail.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import starmap
from typing import NamedTuple

from ritornello_cluster.history.rows import END_MAX, Details, FinalPhase, Row, Summary, packed
from ritornello_runs.causes import without_message
from ritornello_runs.failures import all_failures, last_error, last_round
from ritornello_runs.records import Call, Record, Round, call_of, record_of
from ritornello_state.ended import End, Ended
from ritornello_state.limits import TIME_MAX_MS
from ritornello_state.operations import CAUSE_NAMES
from ritornello_state.parents import parent_in
from ritornello_state.policy import History
from ritornello_state.records import HistoryEntry
from ritornello_state.transitions import ACTIVE

_ERROR_CHARS = 256
_FAILURES_MAX = 2**31
_ID = re.compile(r"[0-9a-f]{1,16}")
_ROUNDS = {
    "returned": FinalPhase.RETURNED,
    "restarted": FinalPhase.RESTARTED,
    "failed": FinalPhase.FAILED,
    "skipped": FinalPhase.SKIPPED,
}
_UNKNOWN = Round("")


class _Cause(NamedTuple):
    cause: str
    reason: str
    times: int
    last_ms: int


def causes_of(history: Iterable[HistoryEntry]) -> list[_Cause]:
    """A session's history as `ritornello_runs` reads it."""
    return [
        _Cause(CAUSE_NAMES[entry.cause], entry.reason, entry.times, entry.last_ms)
        for entry in history
    ]


def row_of(ended: Ended, end: int) -> Row | None:
    """The row for an ended session, or None if its data was replaced but no round has ended."""
    call = call_of(ended.chunks[0]) if ended.chunks else None
    last = _UNKNOWN
    result_data = None
    next_call = None

    if ended.how is End.FINISHED:
        outcome = FinalPhase.RETURNED
        result_data = ended.data
    elif ended.how is End.EXPIRED:
        outcome = FinalPhase.FAILED
    elif ended.how is End.REMOVED:
        # A handler removes its session when the work is done. A run does so when it is cancelled.
        outcome = FinalPhase.RETURNED if call is None and ended.by_holder else FinalPhase.CANCELLED
    else:
        new_call = call_of(ended.data) if ended.phase is ACTIVE else None
        if call is None or new_call is None or (call.at, call.anew) == (new_call.at, new_call.anew):
            return None
        last = new_call.last or _UNKNOWN
        outcome = _ROUNDS.get(last.outcome, FinalPhase.UNKNOWN)
        result_data = bytes(last.result) or last.sealed.encode() or None
        next_call = ended.data

    planned_ms, due_ms, parent = _origin_of(call)

    started_ms = ended.created_ms
    failures = 0
    error = ""
    if ended.history or next_call or planned_ms:
        started_ms, failures, error = _attempts_of(ended, last, due_ms)
    error = _error_for_summary(last.error or error, ended, outcome)

    summary = Summary(
        end,
        ended.session_id,
        ended.theme,
        ended.key,
        ended.group,
        parent_in(ended.trace) or parent,
        min(started_ms, ended.ended_ms),
        ended.ended_ms,
        outcome,
        failures,
        _first_line(error),
        next_call is not None,
        planned_ms,
    )

    until_ms = _details_until_ms(ended)
    if until_ms is None:
        return Row(summary)
    details = Details(
        ended.chunks, ended.messages, ended.values, ended.history, result_data, next_call
    )
    return Row(summary, packed(details), until_ms)


def _error_for_summary(error: str, ended: Ended, outcome: FinalPhase) -> str:
    """An error's message may contain personal data, so it must not outlast the details."""
    if error and ended.details != History.FULL and outcome is not FinalPhase.SKIPPED:
        return without_message(error, ended.chunks)
    return error


def error_of(details: Details) -> str:
    """The first line of a run's last error, with the message that its summary lacks."""
    next_call = call_of(details.next_call) if details.next_call else None
    if next_call is not None and next_call.last is not None and next_call.last.error:
        return _first_line(next_call.last.error)

    _, due_ms, _ = _origin_of(call_of(details.chunks[0]) if details.chunks else None)
    _, causes = last_round(causes_of(starmap(HistoryEntry, details.history)), due_ms)
    return _first_line(last_error(causes, _last_failure_in(details.chunks)))


def _first_line(error: str) -> str:
    return error.partition("\n")[0][:_ERROR_CHARS]


def _origin_of(call: Call | None) -> tuple[int | None, int | None, int]:
    """The planned time and the due time of a scheduled run, and the id of a run's parent or 0."""
    if call is None:
        return None, None, 0

    parent = int(call.parent, 16) if _ID.fullmatch(call.parent) else 0
    if call.at is not None and 0 <= call.at <= TIME_MAX_MS:
        return call.at, call.due_ms, parent
    return None, None, parent


def _attempts_of(ended: Ended, last: Round, due_ms: int | None) -> tuple[int, int, str]:
    """When the last round began, how often it failed, and its last error."""
    begun_ms, causes = last_round(causes_of(ended.history), due_ms)
    note = _last_failure_in(ended.chunks)
    failures = all_failures(causes)
    error = last_error(causes, note)

    if last.outcome == "failed":  # the session's history does not have the last attempt yet
        failures = max(failures + 1, min(last.failures, _FAILURES_MAX))
    elif note is not None:  # a long run's history may have lost its failures
        failures = max(failures, 1)
    return max(ended.created_ms, begun_ms), failures, error


def _details_until_ms(ended: Ended) -> int | None:
    """When the details of a run expire, or None if they are not kept at all."""
    if ended.details == History.FULL:
        return END_MAX
    if ended.details == History.KEEP and ended.keep_ms:
        return ended.ended_ms + ended.keep_ms
    return None


def _last_failure_in(chunks: Sequence[bytes]) -> Record | None:
    """The last note of a failure."""
    notes = (record_of(chunk) for chunk in reversed(chunks[1:]) if b'"trouble"' in chunk)
    return next((note for note in notes if note.trouble is not None), None)
