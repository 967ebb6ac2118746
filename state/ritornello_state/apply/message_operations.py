"""Applies the operations on messages, links and published values.

As in `session_operations`, each method makes all its checks before it changes anything.
"""

from typing import Any, Final

from ritornello_state.apply.lifecycle import Lifecycle, raise_exceeded
from ritornello_state.apply.session_operations import SessionOperations
from ritornello_state.errors import Malformed, Refused
from ritornello_state.events import EventKind
from ritornello_state.indexes.links import NO_NOTICE, ON_END, ON_VALUE
from ritornello_state.levels import LEVEL_15
from ritornello_state.limits import (
    CHUNK_OVERHEAD_BYTES,
    FOLLOW_UPS_PERCENT,
    GROUP_OVERHEAD_BYTES,
    LINK_BYTES,
    LINK_TARGETS_MAX,
    MESSAGE_OVERHEAD_BYTES,
    NAME_CHARS_MAX,
    PARENT_BYTES,
    PRIORITY_DEFAULT,
    SESSION_OVERHEAD_BYTES,
    SESSION_VALUES_MAX,
)
from ritornello_state.old_levels import LINKS_LEVEL, TRACEBACKS_LEVEL, VERDICTS_LEVEL
from ritornello_state.operations import Cause, New, OnConflict, Store
from ritornello_state.records import (
    CANCEL,
    CANCELLED_BY,
    ERROR,
    NOTICE,
    Parent,
    Session,
    SessionLink,
    Value,
)
from ritornello_state.results import Linked, Sent, Stored
from ritornello_state.tables import Tables
from ritornello_state.transitions import ACTIVE, DONE, RULES, STORED, WAITING, Act

_REPLACE: Final = RULES[Act.REPLACE]
_SEND: Final = RULES[Act.SEND]
_AWAIT: Final = RULES[Act.AWAIT]
_LINK: Final = RULES[Act.LINK]
_PUBLISH: Final = RULES[Act.PUBLISH]
_PUBLISHED: Final = EventKind.PUBLISHED
_VALUE_SHAPES: Final = ((str, bytes), (str, type(None)))


def _check_name(name: str) -> None:
    if not 0 < len(name) <= NAME_CHARS_MAX:
        raise_exceeded("name_chars", len(name), NAME_CHARS_MAX)


class MessageOperations:
    """Sends and awaits messages, links sessions, and publishes values."""

    def __init__(
        self, tables: Tables, lifecycle: Lifecycle, session_operations: SessionOperations
    ) -> None:
        self._tables = tables
        self._change_tracker = tables.change_tracker
        self._unpacked = tables.unpacked
        self._links = tables.links
        self._lifecycle = lifecycle
        self._inboxes = lifecycle.inboxes
        self._capacity = lifecycle.capacity
        self._session_operations = session_operations

    def send(self, operation: tuple[Any, ...], group: str = "") -> Sent:
        _, target, name, data, start = operation
        _check_name(name)
        if self._lifecycle.signed_by and name == CANCEL and not data:
            data = CANCELLED_BY + self._lifecycle.signed_by.encode()
        if name == NOTICE and self._tables.level >= LINKS_LEVEL:
            raise Refused(Malformed(f"only the cluster sends {NOTICE}"))

        starts_session = False
        priority = PRIORITY_DEFAULT
        if start is not None:
            if type(target) is int:
                raise Refused(Malformed("start is for a theme and a key"))
            existing = self._lifecycle.by_key(target)
            starts_session = existing is None or existing.phase is DONE
            if existing is not None and starts_session and self._tables.level >= LEVEL_15:
                group = group or existing.group
                priority = existing.priority

        size_bytes = MESSAGE_OVERHEAD_BYTES + len(name) + len(data)
        if starts_session:
            theme_id, key = target
            new_session_bytes = (
                SESSION_OVERHEAD_BYTES + len(key) + CHUNK_OVERHEAD_BYTES + len(start)
            )
            if group:
                new_session_bytes += GROUP_OVERHEAD_BYTES + len(group)
            self._check_message(
                len(data), 0, len(start) + size_bytes, new_session_bytes + size_bytes
            )
            on_conflict = OnConflict.BRING_FORWARD
            created = self._session_operations.new(
                (New.code, theme_id, key, start, priority, 0, on_conflict, None, b""),
                group,
                keeps_result=self._inboxes.keeps_result(theme_id, start),
            )
            session = self._unpacked[created.session_id]
        else:
            session = self._lifecycle.find(target, None, _SEND, None)
            count = len(self._tables.messages_of(session)) - self._lifecycle.notice_count(session)
            session_bytes = self._lifecycle.limited_bytes(session) + size_bytes
            if start and self._inboxes.keeps_start(session):
                # No limit can refuse the new session later, so its data is checked now.
                self._lifecycle.check_only_chunk(len(start), size_bytes)
                size_bytes += len(start)
            self._check_message(len(data), count, session_bytes, size_bytes)

        if not starts_session and self._inboxes.is_revised_by_message(session):
            self._lifecycle.revise(session)
        number = self._add_message(session, name, data, None if starts_session else start)
        return Sent(session.session_id, number, starts_session)

    def _add_message(self, session: Session, name: str, data: bytes, start: bytes | None) -> int:
        """Add a message that has passed all checks. Returns its number."""
        if self._inboxes.resends and self._tables.level >= VERDICTS_LEVEL:
            self._resend_first(session)
        self._inboxes.expect_message(session, start)
        number = self._lifecycle.deliver(session, name, data)
        if name == CANCEL and self._inboxes.wakes_for_cancel(session):
            if session.phase is STORED:
                self._lifecycle.reschedule(session, _SEND, STORED, 0)
            elif session.phase is ACTIVE:
                self._inboxes.mark_unseen(session, number)
        return number

    def _resend_first(self, session: Session) -> None:
        """Put unreceived messages ahead of those of a transaction that uses their key again."""
        for resend in list(self._inboxes.resends):
            has_key = resend.key is not None and resend.key == session.key
            if has_key and resend.theme_id == session.theme.theme_id and resend.is_certain:
                self._inboxes.resends.remove(resend)
                self._lifecycle.resend(resend, session, 0)

    def _check_message(
        self, message_bytes: int, count: int, session_bytes: int, growth_bytes: int
    ) -> None:
        """Check the limits for one more message.

        `count` is the current number of messages, and `session_bytes` the new size of the data.
        """
        limits = self._tables.limits
        if message_bytes > limits.chunk_bytes:
            raise_exceeded("chunk_bytes", message_bytes, limits.chunk_bytes)
        if count >= limits.session_chunks:
            raise_exceeded("session_chunks", count + 1, limits.session_chunks)
        if session_bytes > limits.session_bytes:
            raise_exceeded("session_bytes", session_bytes, limits.session_bytes)
        self._capacity.check(growth_bytes, FOLLOW_UPS_PERCENT)

    def await_message(self, operation: tuple[Any, ...]) -> Stored:
        _, target, epoch, seen, repeat_after_ms = operation
        if repeat_after_ms is not None:
            self._lifecycle.check_repeat_ms(repeat_after_ms)
        session = self._lifecycle.find(target, epoch, _AWAIT, None)
        if self._lifecycle.is_cancelled_job(session):
            return self._lifecycle.end_cancelled(session)

        stored = self._await(session, seen, repeat_after_ms, "")
        if self._tables.inboxes.size:
            self._inboxes.set_timeout(session.session_id, 0)
        return stored

    def store_handled(self, operation: tuple[Any, ...]) -> Stored:
        """Apply the Store inside a `Handled`."""
        _, target, epoch, repeat_after_ms, cause, reason, if_revision = operation
        handled = self._lifecycle.handled or 0
        if cause != Cause.REQUESTED:
            raise Refused(Malformed("handled needs the cause requested"))
        self._lifecycle.check_reason(reason)
        if repeat_after_ms is not None:
            self._lifecycle.check_repeat_ms(repeat_after_ms)
        session = self._lifecycle.find(target, epoch, _AWAIT, if_revision)
        if self._lifecycle.is_cancelled_job(session):
            return self._lifecycle.end_cancelled(session)

        self._inboxes.delete_handled(session, handled)
        stored = self._await(session, handled, repeat_after_ms, reason)
        timeout_at_ms = 0 if repeat_after_ms is None else self._tables.now_ms + repeat_after_ms
        self._inboxes.set_timeout(session.session_id, timeout_at_ms)
        self._lifecycle.settle_messages()
        return stored

    def park_message(self, operation: tuple[Any, ...]) -> Stored:
        _, target, epoch, number, reason = operation
        session = self._lifecycle.find(target, epoch, _AWAIT, None)
        message = self._inboxes.find_delivered(session, number)
        is_cancelled = self._lifecycle.is_cancelled_job(session)

        store = Store.code, target, epoch, None, int(Cause.SHUTDOWN), reason, None
        stored = self._session_operations.store(store)
        if not is_cancelled:  # otherwise, the session's end has settled its messages
            self._inboxes.take_out(session, message)
            self._lifecycle.settle_messages()
        return stored

    def _await(
        self, session: Session, seen: int, repeat_after_ms: int | None, reason: str
    ) -> Stored:
        tables = self._tables
        if repeat_after_ms is None:
            repeat_after_ms = tables.limits.repeat_after_ms
        is_due = self._lifecycle.has_unseen(session, seen)

        if tables.unused:
            tables.mark_used(session, session.epoch)
        phase = STORED if is_due else WAITING
        self._lifecycle.deactivate(session, _AWAIT, phase, Cause.REPEATED, reason)
        if not is_due:
            session.due_ms = tables.now_ms + repeat_after_ms
        self._lifecycle.settle(session, _AWAIT)
        if session.session_id in tables.notices:
            tables.count_pass(session)
        if tables.notices.size:
            tables.seen.append((session.session_id, seen))
        return Stored(session.session_id, session.revision, session.due_ms, parked=False)

    def link(self, operation: tuple[Any, ...], follows: int = 0) -> Linked:
        _, target, to, notify, value = operation
        tables = self._tables
        links = self._links
        if notify not in (0, 1):
            raise Refused(Malformed("notify is 0 or 1"))
        if follows not in (0, 1):
            raise Refused(Malformed("follows is 0 or 1"))
        if len(to) > LINK_TARGETS_MAX:
            raise_exceeded("link_targets", len(to), LINK_TARGETS_MAX)
        if value:
            _check_name(value)

        ids = tuple(
            [child if type(child) is int else self._lifecycle.id_by_key(child) for child in to]
        )
        session = self._lifecycle.find(target, None, _LINK, None)
        parent_id = session.session_id
        children = [child_id for child_id in dict.fromkeys(ids) if tables.has_session(child_id)]
        if not children:
            return Linked(parent_id, ids, value)

        parent = links.parents.get(parent_id)
        growth_bytes = LINK_BYTES * [links.get(child_id, parent_id) for child_id in children].count(
            None
        )
        growth_bytes += PARENT_BYTES if parent is None else 0
        self._capacity.check(growth_bytes, has_headroom=session.phase is ACTIVE)
        if parent is None:
            parent = Parent(parent_id, session.revision)
            tables.add(parent)

        occasion = NO_NOTICE
        if notify:
            occasion = ON_VALUE if value else ON_END
        for child_id in children:
            # A parked child counts as open here: it may be unparked before the answer is read.
            notice = NO_NOTICE if tables.is_done(child_id) else occasion
            self._link(parent, child_id, notice, follows=follows == 1)
        return Linked(parent_id, ids, value)

    def _link(self, parent: Parent, child_id: int, notify: int, *, follows: bool) -> None:
        link = self._links.get(child_id, parent.session_id)
        if link is not None and self._links.counts(link):
            if notify > link.notify:
                self._lifecycle.set_notify(link, notify)
            return

        if link is not None:
            self._tables.discard(link)
        is_in_txn = self._change_tracker.undo is not None
        is_own = is_in_txn and child_id > self._lifecycle.last_before_txn
        link = SessionLink(child_id, parent.session_id, parent.generation, notify, is_own=is_own)
        link.follows = is_own and follows
        self._tables.add(link)

    def publish(self, operation: tuple[Any, ...]) -> int:
        _, target, epoch, name, data = operation
        _check_name(name)
        session = self._lifecycle.find(target, epoch, _PUBLISH, None)
        return self._set_values(session, epoch, {name: data})

    def set_values(self, operation: tuple[Any, ...]) -> int:
        _, target, epoch, pairs = operation
        for pair in pairs:
            if type(pair) is not tuple or tuple(map(type, pair)) not in _VALUE_SHAPES:
                raise Refused(Malformed("a value is a name, and bytes or None"))
            _check_name(pair[0])
        session = self._lifecycle.find(target, epoch, _REPLACE, None)
        return self._set_values(session, epoch, dict(pairs))

    def _set_values(
        self, session: Session, epoch: int | None, changes: dict[str, bytes | None]
    ) -> int:
        tables = self._tables
        values = tables.values_of(session.session_id)

        # A value never changes: its old record is dropped, and a new record is added.
        old: list[Value] = []
        new: list[Value] = []
        for name, data in changes.items():
            if data is not None and len(data) > tables.limits.chunk_bytes:
                raise_exceeded("chunk_bytes", len(data), tables.limits.chunk_bytes)
            if name in values:
                if values[name].data == data:
                    continue  # A repeated request must not change the time of the value
                old.append(values[name])
            if data is not None:
                new.append(Value(session.session_id, name, data, tables.now_ms))

        count = len(values) - len(old) + len(new)
        if count > SESSION_VALUES_MAX:
            raise_exceeded("session_values", count, SESSION_VALUES_MAX)
        limited_growth_bytes = self._limited_bytes(new) - self._limited_bytes(old)
        if limited_growth_bytes > 0:
            self._lifecycle.check_session_bytes(session, limited_growth_bytes)
        growth_bytes = sum([value.size_bytes for value in new]) - sum(
            [value.size_bytes for value in old]
        )
        self._capacity.check(growth_bytes, has_headroom=epoch is not None)

        if session.phase is ACTIVE:
            self._lifecycle.renew(session)
        else:
            self._change_tracker.will_change(session)
        if tables.unused:
            tables.mark_used(session, epoch)

        for value in old:
            tables.discard(value)
        for value in new:
            tables.add(value)
        if growth_bytes:
            tables.resize(session, growth_bytes)

        # A traceback is not the program's value, so its event streams must not report it.
        # Cursors count the events of a log entry, so all nodes must omit it, or none.
        if len(changes) != 1 or ERROR not in changes or tables.level < TRACEBACKS_LEVEL:
            self._lifecycle.emit(_PUBLISHED, session)
        self._lifecycle.notify_parents(session, ON_VALUE)
        return session.revision

    def _limited_bytes(self, values: list[Value]) -> int:
        return sum([value.size_bytes for value in values if self._lifecycle.is_limited(value)])
