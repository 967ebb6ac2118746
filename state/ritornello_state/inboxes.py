"""Decides what becomes of the messages that no holder has got, from level 12 on.

A holder gets the messages that a session has when it is handed out. The session's `Inbox` says
where the later, *unseen* messages begin. If the session ends with such messages:

* The first one with `start`, and all after it, are sent again. They begin a new session.
* The others are dropped, and reported. With `Handled`, the end is refused instead.

If somebody removes a session without holding it, or erases it, all unseen messages are dropped.

Runs of functions get messages while they are held, and record those in their journals. So these
rules do not apply to runs.
"""

from typing import Final, NamedTuple

from ritornello_state.errors import Malformed, Refused, UnseenMessages
from ritornello_state.members import INBOXES_LEVEL
from ritornello_state.operations import Cause
from ritornello_state.records import Inbox, Message, Session
from ritornello_state.tables import Tables
from ritornello_state.transitions import ACTIVE, PARKED

# What can follow the function's name in the call of a run.
_AFTER_FUNCTION: Final = (b"}", b',"args":', b',"kwargs":', b',"received":')
_COVERS_NOTHING: Final = (
    "handled covers none of the messages that you got: send the `number` of the last one that you "
    "have handled, plus 1"
)


class Resend(NamedTuple):
    """Unseen messages of an ended session, for the next session with its key."""

    theme_id: int
    key: bytes
    start: bytes
    messages: list[Message]


class Loss(NamedTuple):
    """Says that a session has ended with unseen messages, which were dropped."""

    session_id: int
    theme_id: int
    dropped_messages: int


class Inboxes:
    """Keeps the inboxes up to date, and collects what ended sessions leave behind."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self.resends: list[Resend] = []  # collected during one operation or transaction
        self.losses: list[Loss] = []  # collected during one batch

    def expect_message(self, session: Session, start: bytes | None) -> None:
        """Call this before a client's message is added to a session."""
        tables = self._tables
        if tables.level < INBOXES_LEVEL or self._is_run(session):
            return

        number = tables.next_message(session.session_id)
        inbox = tables.inboxes.get(session.session_id)
        if inbox is None:
            inbox = Inbox(session.session_id, number)
            tables.add(inbox)

        if start is not None and self.keeps_start(session):
            self._put(Inbox(session.session_id, inbox.first_unseen, number, start))

    def keeps_start(self, session: Session) -> bool:
        """Whether the inbox would keep the `start` of the session's next message."""
        # In other phases, the next holder gets the message before it can end the session.
        may_end_first = session.phase is ACTIVE or session.phase is PARKED
        if self._tables.level < INBOXES_LEVEL or not may_end_first or self._is_run(session):
            return False
        inbox = self._tables.inboxes.get(session.session_id)
        return inbox is None or inbox.start is None

    def keeps_result(self, theme_id: int, start: bytes) -> bool:
        """Whether a result stays under its id when a message with this `start` takes its key.

        Runs keep their results for a day by default, so theirs would fill the state. The result
        has replaced the run's call, so only `start` shows whether the key belongs to a run.
        """
        return self._tables.level >= INBOXES_LEVEL and not self._is_call(theme_id, start)

    def hand_out(self, session: Session) -> None:
        """Record that a new holder gets all messages of a session."""
        session_id = session.session_id
        if session_id in self._tables.inboxes:
            self._put(Inbox(session_id, self._tables.next_message(session_id)))

    def delete_handled(self, session: Session, handled: int) -> None:
        """Delete the messages with numbers below `handled`, at the end of the batch.

        Raises `Refused` before any change.
        """
        self._check_handled(session, handled)
        tables = self._tables
        session_id = session.session_id
        messages = tables.messages_of(session)
        if not messages:
            return

        # A holder that counts wrongly would get the same messages back at once, for ever.
        inbox = tables.inboxes.get(session_id)
        if inbox is not None and handled <= messages[0].number < inbox.first_unseen:
            raise Refused(Malformed(_COVERS_NOTHING))

        if inbox is None or inbox.first_unseen < handled:
            self._put(Inbox(session_id, handled))
        tables.handled.append((session_id, handled))

    def _check_handled(self, session: Session, handled: int) -> None:
        """Raise `Refused` if `handled` includes a message that does not exist yet."""
        if not 0 <= handled <= self._tables.next_message(session.session_id):
            raise Refused(Malformed("handled is beyond the messages that there are"))

    def check_end(self, session: Session, handled: int) -> None:
        """Raise `Refused` if the end of a session would drop a message that is not handled."""
        self._check_handled(session, handled)
        unseen = self._messages_from(session, handled)
        if not unseen:
            return

        inbox = None if self._is_run(session) else self._tables.inboxes.get(session.session_id)
        if inbox is None or inbox.start is None or inbox.start_number != unseen[0].number:
            count = self._tables.next_message(session.session_id)
            raise Refused(UnseenMessages(session.session_id, count))

    def close(self, session: Session, seen: int | None, *, may_resend: bool) -> int:
        """Remove the inbox of a session that ends. Returns how many unseen messages are dropped.

        `seen` is the holder's own count, if it has sent one.
        """
        inbox = self._tables.inboxes.get(session.session_id)
        if inbox is None:
            return 0

        if seen is None:
            seen = 0 if _may_have_missed_holder(session) else inbox.first_unseen
        unseen = self._messages_from(session, seen)
        self._tables.discard(inbox)
        # A run can have an inbox from before its function was declared.
        if not unseen or self._is_run(session):
            return 0

        theme_id = session.theme.theme_id
        dropped = len(unseen)
        if may_resend and inbox.start is not None and session.key is not None:
            resent = [message for message in unseen if message.number >= inbox.start_number]
            if resent:
                self.resends.append(Resend(theme_id, session.key, inbox.start, resent))
                dropped -= len(resent)

        if dropped:
            self.losses.append(Loss(session.session_id, theme_id, dropped))
        return dropped

    def _messages_from(self, session: Session, number: int) -> list[Message]:
        """The messages from this number on. Notices are left out, because no client sent them."""
        return [
            message
            for message in self._tables.messages_of(session)
            if message.number >= number and not message.is_notice
        ]

    def _put(self, inbox: Inbox) -> None:
        earlier = self._tables.inboxes.get(inbox.session_id)
        if earlier is not None:
            self._tables.discard(earlier)
        self._tables.add(inbox)

    def _is_run(self, session: Session) -> bool:
        return bool(session.chunks) and self._is_call(session.theme.theme_id, session.chunks[0])

    def _is_call(self, theme_id: int, data: bytes) -> bool:
        if self._tables.is_declared_call(theme_id, data):
            return True

        # Workers up to 0.6.0 do not declare their functions. So their runs can be recognised
        # only by the call in the session's data.
        theme_name = self._tables.names.get(theme_id)
        if theme_name is None:
            return False
        head = f'{{"function":"{theme_name.name}"'.encode()
        return data.startswith(head) and data.startswith(_AFTER_FUNCTION, len(head))


def _may_have_missed_holder(session: Session) -> bool:
    """Whether the session's last attempt may have ended before any handler received it."""
    if session.phase is ACTIVE or not session.history:
        return False
    return session.history[-1].cause in (Cause.SHUTDOWN, Cause.STALE, Cause.DISCONNECTED)
