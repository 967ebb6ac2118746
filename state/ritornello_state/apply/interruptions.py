"""Lets an interrupted session keep its place in the queue, from level 12 on.

Otherwise, each deployment would send the oldest sessions behind all that are waiting.

From level 14 on, a holder that has not started a session can *hand it back*, with the cause
`SHUTDOWN` and a reason that begins with `UNSTARTED`. That undoes the delivery:

* It counts neither as an attempt nor against `RETURNS_MAX`.
* The session gets its exact due time back, also after a delay.
* The rate limits get their start back, and the session's group its turn.
* The entry in the history lasts only until the next one.

Only Acquire uses a start. So from level 15 on, a session that AcquireSession takes from a theme
with a rate limit has the entry `TAKEN` while it is held. Clients do not see that entry.

Epoch and revision still rise, for fencing. The marker is a reason and not a cause, so that older
nodes and clients see the shutdown that they know.
"""

from typing import Final

from ritornello_state.limits import RETURNS_MAX
from ritornello_state.old_levels import TIES_LEVEL
from ritornello_state.operations import Cause
from ritornello_state.policy import DEFAULT_POLICY, interval_us
from ritornello_state.records import ID_MASK, PRIORITY_SHIFT, HistoryEntry, Session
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


def lasting_history(tables: Tables, session: Session) -> tuple[HistoryEntry, ...]:
    """A session's history without the entry of a hand-back."""
    return session.history[:-1] if tables.is_handed_back(session) else session.history


def may_keep_place(history: tuple[HistoryEntry, ...], history_entries: int) -> bool:
    """Whether a session has returned to its queue so rarely that it cannot block the queue."""
    returns = 0
    for entry in reversed(history):
        # Progress does not reset the count, because a holder can report it before each return.
        if entry.cause in PAUSES and entry.reason != MADE_PROGRESS:
            break
        returns += entry.times

    # A full history drops entries, so there may have been more returns.
    if len(history) >= history_entries:
        return returns == 0
    return returns < RETURNS_MAX


def kept_due_ms(tables: Tables, session: Session, last_due_ms: int) -> int:
    """The due time that gives a session its place back.

    It is at most 1 ms older than the queue, or a long attempt would make the theme look late. It is
    never in the future, although AcquireSession can take a session before it is due.
    """
    if session.theme.reindexing is not None:  # the queue may differ between nodes
        return min(last_due_ms, tables.now_ms)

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
    if _has_returned(tables, head):
        return head.due_ms if abs(due_ms - head.due_ms) == 1 else due_ms
    return max(due_ms - 1, 0) if due_ms == head.due_ms else due_ms


def _has_returned(tables: Tables, ready: Session) -> bool:
    """Whether a ready session's last attempt ended early, and it was due again immediately."""
    history = lasting_history(tables, ready)
    if not history:
        return False
    last = history[-1]
    # The times are equal if it has returned to an empty queue.
    return last.cause not in PAUSES and ready.due_ms <= last.last_ms


def refund_delivery(tables: Tables, session: Session) -> None:
    """Give a theme and a group back what the delivery of an unstarted, active session took."""
    theme = session.theme
    delivered_ms = session.updated_ms

    # A later turn belongs to another delivery. Without a turn, the group comes first again.
    turn = theme.groups.turns.get(session.group)
    if turn is not None and turn.at_ms == delivered_ms:
        tables.discard(turn)

    # The time since the delivery has already paid back a part. More would exceed the rate limit.
    paid_us = (tables.now_ms - delivered_ms) * 1000
    if theme.started_us:
        unpaid_us = interval_us(theme.policy.max_starts_per_minute) - paid_us
        tables.change_tracker.will_change(theme)
        theme.started_us = max(theme.started_us - max(unpaid_us, 0), 0)
        tables.throttle(theme)
        tables.awake.add(theme)
    if theme.groups.pace(session.group) is not None:
        unpaid_us = interval_us(theme.policy.max_starts_per_minute_per_group) - paid_us
        tables.move_pace(theme, session.group, -max(unpaid_us, 0))
        tables.awake.add(theme)
