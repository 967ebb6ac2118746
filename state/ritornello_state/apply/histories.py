"""Adds an entry to a session's history, and keeps the history short.

No limit may reject a failure. So the length of a history bounds its size instead, and a state far
above its limit allows only a few entries. The number of consecutive failures stays correct.
"""

from typing import Final

from ritornello_state.apply.interruptions import PAUSES, lasting_history
from ritornello_state.limits import HOLDERS_PERCENT, SHORT_HISTORY_ENTRIES
from ritornello_state.old_levels import LINKS_LEVEL, OVERFLOW_LEVEL
from ritornello_state.operations import SHUTDOWNS, Cause
from ritornello_state.records import HistoryEntry, Session
from ritornello_state.tables import Tables

# No entry before one of these causes counts for `max_attempts` any more.
_RESETS: Final = PAUSES - {Cause.REQUESTED}


def entries_max(tables: Tables) -> int:
    """The length from which a history may have lost entries."""
    entries = tables.limits.history_entries
    return min(entries, SHORT_HISTORY_ENTRIES) if _must_be_short(tables) else entries


def _must_be_short(tables: Tables) -> bool:
    """Whether the state is so large that histories may have only `SHORT_HISTORY_ENTRIES`."""
    bound = tables.limits.state_bytes * HOLDERS_PERCENT // 100
    # `size_bytes` is faster, and never below `used_bytes`.
    is_large = tables.size_bytes > bound and tables.used_bytes > bound
    return is_large and tables.level >= OVERFLOW_LEVEL


def with_entry(
    tables: Tables, session: Session, cause: Cause, reason: str
) -> tuple[HistoryEntry, ...]:
    """The session's history after one more end of an attempt."""
    now_ms = tables.now_ms
    history = session.history
    if session.last_reason != reason or cause is not Cause.SHUTDOWN:
        history = lasting_history(tables, session)
    if history and history[-1].cause == cause and history[-1].reason == reason:
        last = history[-1]
        merged = HistoryEntry(int(cause), reason, last.times + 1, last.first_ms, now_ms)
        return (*history[:-1], merged)

    entries = [*history, HistoryEntry(int(cause), reason, 1, now_ms, now_ms)]
    # The usual bound allows one entry per attempt until the session is parked.
    bound = max(tables.limits.history_entries, 2 * session.theme.policy.max_attempts)
    is_short = min(bound, len(entries)) > SHORT_HISTORY_ENTRIES and _must_be_short(tables)
    if is_short:
        bound = SHORT_HISTORY_ENTRIES
    while len(entries) > bound:
        _shorten(entries, tables.level, is_short=is_short)
    return tuple(entries)


def _shorten(entries: list[HistoryEntry], level: int, *, is_short: bool) -> None:
    """Drop an entry, or merge two. The last entry always stays."""
    for position, entry in enumerate(entries[:-1]):
        if entry.cause in SHUTDOWNS:
            del entries[position]
            return

    if is_short:
        merges = _RESETS.isdisjoint([entry.cause for entry in entries[1:]])
    else:
        merges = level >= LINKS_LEVEL and _begins_failures(entries)
    if not merges:
        del entries[0]
        return

    # Merge two failures, and keep the pause before them. Without that pause, all earlier attempts
    # would seem to have failed.
    older = entries[1]
    newer = entries[2]
    times = older.times + newer.times
    # Keep the cause `REQUESTED`, or clients would count these retries as failures.
    kept = older if older.cause == Cause.REQUESTED else newer
    entries[1:3] = [HistoryEntry(kept.cause, kept.reason, times, older.first_ms, newer.last_ms)]


def _begins_failures(history: list[HistoryEntry]) -> bool:
    """Whether the first entry is the only pause, and at least two others could be merged."""
    return (
        bool(history[3:]) and [entry for entry in history if entry.cause in PAUSES] == history[:1]
    )
