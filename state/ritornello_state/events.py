"""Events: what a batch changed, in order, for watching clients."""

from enum import IntEnum
from typing import NamedTuple

from ritornello_state.transitions import Phase


class EventKind(IntEnum):
    """Kind of a change. The numbers are sent to clients."""

    CREATED = 1
    APPENDED = 2
    REPLACED = 3
    ACQUIRED = 4
    STORED = 5
    READY = 6
    PARKED = 7
    REMOVED = 8
    POLICY_CHANGED = 9  # also: theme paused or resumed; session_id and revision are 0
    DONE = 10
    MESSAGE = 11  # the session received a message; its revision stays the same
    PUBLISHED = 12  # the session has published a value; its revision stays the same


class Event(NamedTuple):
    """One change. `log_index` is the index of the event's batch in the log."""

    kind: EventKind
    session_id: int
    theme: int
    key: bytes | None
    revision: int
    log_index: int


# The fields of an Event, except `log_index`, which is the same for all events of a batch.
RawEvent = tuple[EventKind, int, int, bytes | None, int]
# A run was taken by a worker, or has left it without ending: the session's id, its theme, its new
# phase, the `Cause` for leaving, how long it was due, the current time, and its group.
Move = tuple[int, int, Phase, int, int, int, str]
