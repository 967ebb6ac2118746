"""Makes the row for an ended session.

This reads only the call and the last error. The journal is stored as it is, and decoded when
somebody asks for it. Any client can write a session, so no data may make this fail.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import msgspec
from msgspec import Raw, Struct

from ritornello_cluster.history.rows import END_MAX, Details, Outcome, Row, Summary, packed
from ritornello_state.ended import End, Ended
from ritornello_state.limits import TIME_MAX_MS
from ritornello_state.operations import Cause
from ritornello_state.policy import History
from ritornello_state.records import HistoryEntry
from ritornello_state.transitions import ACTIVE

T = TypeVar("T")

_ERROR_CHARS = 256
_FAILURES_MAX = 2**31
_FAILURES = frozenset((Cause.FAILED, Cause.DISCONNECTED, Cause.STALE, Cause.PARKED))
_RESTARTS = "it restarts"  # the reason with which workers store a run after `app.restart`
_ID = re.compile(r"[0-9a-f]{1,16}")
_ROUNDS = {
    "returned": Outcome.RETURNED,
    "restarted": Outcome.RESTARTED,
    "failed": Outcome.FAILED,
    "skipped": Outcome.SKIPPED,
}


class _Call(Struct, gc=False):
    function: str
    at: Any = None
    anew: Any = ""
    parent: Any = None
    last: Raw = Raw()


class _Round(Struct, gc=False):
    outcome: str = ""
    result: Raw = Raw()
    error: str = ""
    failures: int = 0


class _Trouble(Struct, gc=False):
    error: str


class _Record(Struct, gc=False):
    trouble: _Trouble


_decode_call = msgspec.json.Decoder(_Call).decode
_decode_round = msgspec.json.Decoder(_Round).decode
_decode_record = msgspec.json.Decoder(_Record).decode
_UNKNOWN = _Round()


def row_of(ended: Ended, end: int) -> Row | None:
    """Returns None if the data was replaced, but no round has ended."""
    call = _decoded(_decode_call, ended.chunks[0]) if ended.chunks else None
    last, result, next_call = _UNKNOWN, None, None
    if ended.how is End.FINISHED:
        outcome, result = Outcome.RETURNED, ended.data
    elif ended.how is End.REMOVED:
        # A handler removes its session when the work is done. A run does so when it is cancelled.
        outcome = Outcome.RETURNED if call is None and ended.by_holder else Outcome.CANCELLED
    else:
        new = _decoded(_decode_call, ended.data) if ended.phase is ACTIVE else None
        if call is None or new is None or (call.at, call.anew) == (new.at, new.anew):
            return None
        last = _decoded(_decode_round, new.last) or _UNKNOWN
        outcome = _ROUNDS.get(last.outcome, Outcome.UNKNOWN)
        result, next_call = bytes(last.result) or None, ended.data

    planned_ms, parent = None, 0
    if call is not None:
        if type(call.at) is int and 0 <= call.at <= TIME_MAX_MS:
            planned_ms = call.at
        if type(call.parent) is str and _ID.fullmatch(call.parent):
            parent = int(call.parent, 16)
    started_ms, causes = _round_of(ended, planned_ms)
    failures, error = _failures_of(causes, ended.chunks) if ended.history or next_call else (0, "")
    if outcome is Outcome.FAILED:  # the session's history does not have the last attempt yet
        failures = max(sum(one.times for one in causes) + 1, min(last.failures, _FAILURES_MAX))
    summary = Summary(
        end,
        ended.session_id,
        ended.theme,
        ended.key,
        ended.group,
        parent,
        started_ms,
        ended.ended_ms,
        outcome,
        failures,
        (last.error or error).partition("\n")[0][:_ERROR_CHARS],
        next_call is not None,
        planned_ms,
    )
    if ended.details == History.FULL:
        until_ms = END_MAX
    elif ended.details == History.KEEP and ended.keep_ms:
        until_ms = ended.ended_ms + ended.keep_ms
    else:
        return Row(summary)
    details = Details(ended.chunks, ended.messages, ended.values, ended.history, result, next_call)
    return Row(summary, packed(details), until_ms)


def _decoded(decode: Callable[[bytes | Raw], T], data: bytes | Raw) -> T | None:
    try:
        return decode(data)
    except (ValueError, msgspec.MsgspecError, RecursionError):
        return None


def _round_of(ended: Ended, planned_ms: int | None) -> tuple[int, list[HistoryEntry]]:
    """When the run or its last round began, and its failed attempts since then."""
    started_ms = min(max(ended.created_ms, planned_ms or 0), ended.ended_ms)
    causes: list[HistoryEntry] = []
    for one in ended.history:
        if one.cause == Cause.REPEATED and one.reason == _RESTARTS:
            started_ms, causes = max(started_ms, one.last_ms), []
        elif one.cause in _FAILURES and one.last_ms >= started_ms:
            causes.append(one)
    return started_ms, causes


def _failures_of(causes: Sequence[HistoryEntry], chunks: Sequence[bytes]) -> tuple[int, str]:
    """Count the failures, and name the last error. A long run's history may have lost them."""
    failures = sum(one.times for one in causes)
    for chunk in reversed(chunks[1:]):
        if b'"trouble"' in chunk and (record := _decoded(_decode_record, chunk)) is not None:
            return max(failures, 1), record.trouble.error
    if not causes:
        return 0, ""
    is_lost = causes[-1].cause in {Cause.DISCONNECTED, Cause.STALE}
    return failures, causes[-1].reason or "the loss of its worker" * is_lost
