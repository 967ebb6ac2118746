"""Infers when an attempt began, and when its holder last worked on it.

The state has neither time. Its `touched_ms` also rises when a worker only reconnects, which would
hide a hung handler behind each proxy timeout or restart of a node.
"""

from typing import NamedTuple

from ritornello_api.node.readonly import Session
from ritornello_state.limits import MINUTE_MS, SECOND_MS

_OPENING_MS = 30 * SECOND_MS  # calls in this time are no progress, because each retry repeats them
_QUEUED_MS = 10 * MINUTE_MS  # longest plausible wait for a worker
# A touch before a node's first check may have been a reconnect, so it counts as this much older.
_UNSEEN_TOUCH_MS = 10 * MINUTE_MS


class Attempt(NamedTuple):
    """What a node has seen of an active session."""

    stored_ms: int  # end of the previous attempt; it identifies this one
    begun_ms: int
    worked_ms: int  # the last call of its holder, or the delivery
    touched_ms: int
    consumer_id: bytes

    @property
    def has_advanced(self) -> bool:
        return self.worked_ms > self.begun_ms + _OPENING_MS


def observe(active: Session, before: Attempt | None, *, is_first_check: bool) -> Attempt:
    """Update what the previous check has seen of a session."""
    stored_ms = active.history[-1].last_ms if active.history else 0
    consumer_id = b"" if active.consumer is None else active.consumer.consumer_id
    worked_ms = active.touched_ms
    if is_first_check:
        # `updated_ms` may be the delivery or an append. Long after the due time, assume an append.
        begun_ms = min(active.updated_ms, max(active.due_ms, stored_ms) + _QUEUED_MS)
        worked_ms -= _UNSEEN_TOUCH_MS
    elif before is None or before.stored_ms != stored_ms:
        begun_ms = active.updated_ms
    else:
        begun_ms = before.begun_ms
        if before.touched_ms == active.touched_ms or before.consumer_id != consumer_id:
            worked_ms = before.worked_ms

    worked_ms = max(worked_ms, active.updated_ms)
    return Attempt(stored_ms, begun_ms, worked_ms, active.touched_ms, consumer_id)
