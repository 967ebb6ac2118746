"""Lets an interrupted session keep its place in the queue, from level 12 on.

Otherwise, each deployment would send the oldest sessions behind all that are waiting.
"""

from typing import Final

from ritornello_state.levels import TIES_LEVEL
from ritornello_state.limits import RETURNS_MAX
from ritornello_state.operations import Cause
from ritornello_state.policy import DEFAULT_POLICY
from ritornello_state.records import ID_MASK, PRIORITY_SHIFT, Session
from ritornello_state.tables import Tables

# These causes mean that the holder has completed its turn, so they are not failures.
PAUSES: Final = frozenset((Cause.REQUESTED, Cause.PARKED, Cause.REPEATED, Cause.PAUSES_GROUP))
MADE_PROGRESS: Final = "it has made progress"  # the reason that ResetFailures adds to the history


def is_interrupted(session: Session, cause: Cause, repeat_after_ms: int | None, level: int) -> bool:
    """Whether a Store of an active session only interrupts it, and needs no pause."""
    if cause is Cause.SHUTDOWN:
        return not repeat_after_ms
    if cause is Cause.STALE and repeat_after_ms is None:
        # The session has waited for its lease or its time limit, which counts as its pause.
        waited_ms = min(session.lease_ms, session.progress_ms or session.lease_ms)
        if level >= TIES_LEVEL:  # only a pause above the default costs the place
            waited_ms = max(waited_ms, DEFAULT_POLICY.repeat_ms)
        return session.theme.policy.repeat_ms <= waited_ms and session.failures == 1
    if cause is Cause.FAILED:
        return repeat_after_ms == 0 and session.failures == 1
    return False


def may_keep_place(session: Session, history_entries: int) -> bool:
    """Whether a session has returned to its queue so rarely that it cannot block the queue."""
    returns = 0
    for entry in reversed(session.history):
        # Progress does not reset the count, because a holder can report it before each return.
        if entry.cause in PAUSES and entry.reason != MADE_PROGRESS:
            break
        returns += entry.times

    # A full history drops entries, so there may have been more returns.
    if len(session.history) >= history_entries:
        return returns == 0
    return returns < RETURNS_MAX


def kept_due_ms(tables: Tables, session: Session, last_due_ms: int) -> int:
    """The due time that gives a session its place back.

    It is at most 1 ms older than the queue, or a long attempt would make the theme look late. It is
    never in the future, although AcquireSession can take a session before it is due.
    """
    oldest_due_ms = session.theme.oldest_due_ms
    if oldest_due_ms is None:
        return tables.now_ms
    due_ms = min(max(last_due_ms, oldest_due_ms), tables.now_ms)
    if tables.level < TIES_LEVEL:
        return due_ms

    place = session.theme.ready.first_from(session.priority << PRIORITY_SHIFT)
    head = None if place is None else tables.session(place & ID_MASK)
    if head is None or head.priority != session.priority:
        return due_ms

    # Ids decide between equal due times, so 1 ms less wins a tie with the head of the queue.
    # Sessions that return together share that time, and so keep the order of their ids.
    if _has_returned(head):
        return head.due_ms if abs(due_ms - head.due_ms) == 1 else due_ms
    return max(due_ms - 1, 0) if due_ms == head.due_ms else due_ms


def _has_returned(ready: Session) -> bool:
    """Whether a ready session's last attempt ended early, and it was due again immediately."""
    if not ready.history:
        return False
    last = ready.history[-1]
    # The times are equal if it has returned to an empty queue.
    return last.cause not in PAUSES and ready.due_ms <= last.last_ms
