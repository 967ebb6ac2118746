"""Applies Cancel and SetPriority, which need no epoch, even for an active session.

As in `session_operations`, each method makes all its checks before it changes anything.
"""

from typing import Any, Final

from ritornello_state.apply.lifecycle import Lifecycle
from ritornello_state.errors import Malformed, Refused
from ritornello_state.limits import PRIORITY_MAX
from ritornello_state.records import CANCEL, CANCELLED_BY, Session
from ritornello_state.results import Cancelled
from ritornello_state.tables import Tables
from ritornello_state.transitions import ACTIVE, RULES, Act

_CANCEL: Final = RULES[Act.CANCEL]
_SET_PRIORITY: Final = RULES[Act.SET_PRIORITY]
_SKIPS_CLEANUP: Final = (
    "this session is a run, and would skip its cleanup: cancel it as a run, as with `ritornello "
    "runs cancel`, or use `force`"
)


class Steering:
    """Cancels sessions, and changes their priority."""

    def __init__(self, tables: Tables, lifecycle: Lifecycle) -> None:
        self._tables = tables
        self._lifecycle = lifecycle
        self._inboxes = lifecycle.inboxes

    def cancel(self, operation: tuple[Any, ...]) -> Cancelled:
        _, target, force, if_revision = operation
        if force not in (0, 1):
            raise Refused(Malformed("force is 0 or 1"))
        session = self._lifecycle.find(target, None, _CANCEL, if_revision)
        if not force and self._inboxes.is_run(session):
            raise Refused(Malformed(_SKIPS_CLEANUP))

        is_repeated = self._lifecycle.is_cancelled_job(session)
        if session.phase is ACTIVE and not force:
            if not is_repeated:
                self._ask_to_stop(session)
            return Cancelled(session.session_id, ended=False, dropped_messages=0)

        dropped = 0
        if is_repeated:  # messages that came after the first cancellation are for the next session
            self._lifecycle.end_cancelled(session)
        else:
            self._inboxes.report_removal(session, may_resend=False)
            dropped, _ = self._inboxes.close(session, None, is_verdict=False, may_resend=False)
            self._lifecycle.remove_as_cancelled(session)
        return Cancelled(session.session_id, ended=True, dropped_messages=dropped)

    def _ask_to_stop(self, session: Session) -> None:
        """Send the request. A job gets only one, so no limit needs to refuse it."""
        sender = self._lifecycle.signed_by.encode()
        self._inboxes.expect_message(session, None)
        self._lifecycle.deliver(session, CANCEL, CANCELLED_BY + sender if sender else b"")

    def set_priority(self, operation: tuple[Any, ...]) -> int:
        _, target, priority = operation
        if not 0 <= priority <= PRIORITY_MAX:
            raise Refused(Malformed("priority is out of range"))
        session = self._lifecycle.find(target, None, _SET_PRIORITY, None)

        self._tables.change_tracker.will_change(session)
        self._tables.leave(session)
        session.priority = priority
        self._tables.enter(session)
        return session.revision
