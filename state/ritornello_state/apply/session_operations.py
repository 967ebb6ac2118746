"""Applies the operations on sessions, with one method per operation.

Each method makes all its checks, which raise `Refused`, before it changes anything. So a refused
operation changes nothing. All nodes must return the same failure, so the order of the checks is
fixed: valid fields, existing target, current epoch, transition table, expected revision, limits of
the session and of the state.

The methods take decoded operations. The types of their fields were already checked, but not the
types inside lists (`operations.shapes`). Empty data does not add a chunk.
"""

import re
from heapq import nsmallest
from itertools import chain, groupby
from operator import attrgetter
from typing import Any, Final, Never

from ritornello_state.apply import histories
from ritornello_state.apply.capacity import Capacity
from ritornello_state.apply.inboxes import Inboxes, Resend
from ritornello_state.apply.interruptions import (
    MADE_PROGRESS,
    is_interrupted,
    kept_due_ms,
    lasting_history,
    may_keep_place,
    refund_delivery,
)
from ritornello_state.ended import End, Ended
from ritornello_state.errors import (
    KeyConflict,
    LeaseLost,
    LimitExceeded,
    Malformed,
    NotStale,
    Refused,
    RevisionMismatch,
    SessionNotFound,
    StaleTerm,
    UnseenMessages,
    WrongPhase,
)
from ritornello_state.events import EventKind, Move, RawEvent
from ritornello_state.indexes.links import NO_NOTICE, ON_END, ON_VALUE
from ritornello_state.indexes.tombstones import ERASURE
from ritornello_state.levels import (
    DEFAULTS_LEVEL,
    FUNCTIONS_LEVEL,
    HEADROOM_LEVEL,
    INTERRUPTIONS_LEVEL,
    LINKS_LEVEL,
    VERDICTS_LEVEL,
)
from ritornello_state.limits import (
    CHUNK_OVERHEAD_BYTES,
    COUNTER_MAX,
    DELETION_BYTES,
    ERASED_MAX,
    FOLLOW_UPS_PERCENT,
    FREE_NOTES_MAX,
    GROUP_OVERHEAD_BYTES,
    LINK_BYTES,
    LINK_TARGETS_MAX,
    MESSAGE_OVERHEAD_BYTES,
    NAME_CHARS_MAX,
    NOTICE_BYTES,
    PARENT_BYTES,
    PRIORITY_DEFAULT,
    PRIORITY_MAX,
    REMOVED_CALL_BYTES_MAX,
    SESSION_OVERHEAD_BYTES,
    SESSION_VALUES_MAX,
    SHORTENED_MAX,
    STARTS_PERCENT,
    THEME_MAX,
    TIME_MAX_MS,
    TRACE_BYTES_MAX,
    UNREAD_NOTICES_MAX,
)
from ritornello_state.operations import Cause, Handled, Link, New, OnConflict, Park, Remove, Replace
from ritornello_state.policy import History
from ritornello_state.records import (
    CANCEL,
    CANCELLED_BY,
    HELD_MS,
    NOTICE,
    SCHEDULE_KEY,
    Consumer,
    Deletion,
    HistoryEntry,
    Parent,
    Removal,
    Session,
    SessionLink,
    Theme,
    Value,
)
from ritornello_state.results import Acquired, Created, Dropped, Linked, Sent, Stored
from ritornello_state.tables import Tables
from ritornello_state.transitions import (
    ACTIVE,
    DONE,
    NOTHING,
    PARKED,
    READY,
    RULES,
    STORED,
    WAITING,
    Act,
    Phase,
    Rule,
)

_NEW: Final = RULES[Act.NEW]
_APPEND: Final = RULES[Act.APPEND]
_REPLACE: Final = RULES[Act.REPLACE]
_REMOVE: Final = RULES[Act.REMOVE]
_STORE: Final = RULES[Act.STORE]
_ACQUIRE: Final = RULES[Act.ACQUIRE]
_ACQUIRE_SESSION: Final = RULES[Act.ACQUIRE_SESSION]
_TOUCH: Final = RULES[Act.TOUCH]
_CLAIM: Final = RULES[Act.CLAIM]
_PARK: Final = RULES[Act.PARK]
_UNPARK: Final = RULES[Act.UNPARK]
_FINISH: Final = RULES[Act.FINISH]
_SEND: Final = RULES[Act.SEND]
_AWAIT: Final = RULES[Act.AWAIT]
_LINK: Final = RULES[Act.LINK]
_PUBLISH: Final = RULES[Act.PUBLISH]
_RESET_FAILURES: Final = RULES[Act.RESET_FAILURES]
_REAP: Final = RULES[Act.REAP]
_TICK: Final = RULES[Act.TICK]
_CREATED: Final = EventKind.CREATED
_APPENDED: Final = EventKind.APPENDED
_REPLACED: Final = EventKind.REPLACED
_ACQUIRED: Final = EventKind.ACQUIRED
_STORED: Final = EventKind.STORED
_READY: Final = EventKind.READY
_PARKED: Final = EventKind.PARKED
_REMOVED: Final = EventKind.REMOVED
_DONE: Final = EventKind.DONE
_MESSAGE: Final = EventKind.MESSAGE
_PUBLISHED: Final = EventKind.PUBLISHED

_VALUE_SHAPES: Final = ((str, bytes), (str, type(None)))
_STORE_CAUSES: Final = {
    int(cause): cause for cause in Cause if cause not in {Cause.PARKED, Cause.REPEATED}
}
_RELEASE_CAUSES: Final = {
    int(cause): cause for cause in (Cause.FAILED, Cause.DISCONNECTED, Cause.SHUTDOWN)
}
_BY_TURN: Final = attrgetter("served", "theme_id")
_FULL: Final = int(History.FULL)
_CONFLICTS: Final = frozenset(OnConflict)
_OPEN_RUN_CODES: Final = (Handled.code, Link.code, Park.code, Remove.code, Replace.code)
# Matches a record of a run's journal. A JSON decoder cannot be used here, because its limits may
# differ between nodes.
_RECORD: Final = re.compile(rb'\s*\{\s*"(n|step|patch|rewind|forget)"\s*:.*\}\s*', re.DOTALL)
_NO_THEMES: Final = "themes are not ints, or there are none"
_NO_RECORD: Final = (
    "bring_forward would add this data to the journal of a run, and damage it: use "
    "return_existing, or send the run a message"
)


def _raise_exceeded(limit: str, value: int, bound: int) -> Never:
    raise Refused(LimitExceeded(limit, value, bound))


def _check_name(name: str) -> None:
    if not 0 < len(name) <= NAME_CHARS_MAX:
        _raise_exceeded("name_chars", len(name), NAME_CHARS_MAX)


class SessionOperations:
    """Applies operations to the sessions of `tables`, and collects the events."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._change_tracker = tables.change_tracker
        self._unpacked = tables.unpacked
        self._links = tables.links
        self._functions = tables.functions
        self.inboxes = Inboxes(tables)
        self.capacity = Capacity(tables)

        self.last_before_txn = 0  # the last session id when the current transaction began
        self.with_messages = True  # False while a `WithoutMessages` is applied

        # Reset for each batch:
        self.events: list[RawEvent] = []
        self.term = 0
        self.handed_out = 0
        self.moved: list[int] = []
        self.signed_by = ""  # the sender's name, while a `Signed` is applied
        # The number of handled messages, while a `Handled` is applied.
        self.handled: int | None = None
        self.ended: list[Ended] = []
        self.runs: list[Move | Ended] = []

    # Operations, in the order of the transition table

    def new(
        self, operation: tuple[Any, ...], group: str = "", *, keeps_result: bool = False
    ) -> Created:
        # This is a hot path, so the checks stay in one function, which saves calls.
        _, theme_id, key, data, priority, repeat_after_ms, on_conflict, consumer_id, trace = (
            operation
        )
        tables = self._tables
        limits = tables.limits
        if not 0 <= priority <= PRIORITY_MAX or on_conflict not in _CONFLICTS:
            raise Refused(Malformed("priority or on_conflict is out of range"))

        size_bytes = SESSION_OVERHEAD_BYTES
        if data:
            size_bytes += len(data) + CHUNK_OVERHEAD_BYTES
        if key is not None:
            if not 0 < len(key) <= limits.key_bytes:
                _raise_exceeded("key_bytes", len(key), limits.key_bytes)
            size_bytes += len(key)
        if trace:
            if len(trace) > TRACE_BYTES_MAX:
                _raise_exceeded("trace_bytes", len(trace), TRACE_BYTES_MAX)
            size_bytes += len(trace)
        if group:
            if len(group) > NAME_CHARS_MAX:
                _raise_exceeded("group_chars", len(group), NAME_CHARS_MAX)
            size_bytes += GROUP_OVERHEAD_BYTES + len(group)

        # If the key is taken, `on_conflict` decides. Only a session that is done can be replaced.
        theme = tables.themes.get(theme_id)
        replaced = None
        if theme is None:
            tables.check_theme(theme_id)
        elif key is not None:
            existing_id = tables.id_by_key(theme, key)
            if existing_id is not None:
                existing = tables.open_session(existing_id)
                if existing.phase is not DONE or on_conflict != OnConflict.BRING_FORWARD:
                    return self._new_with_held_key(existing, data, on_conflict)
                replaced = existing

        self._check_only_chunk(len(data))
        if tables.used_bytes + size_bytes > tables.bound_bytes(STARTS_PERCENT):
            # The last free space is reserved for open runs. A session that begins active may hold
            # the steps of such a run, whereas a new run begins in the queue.
            follows_up = repeat_after_ms is None or self._is_for_open_run()
            self.capacity.check(size_bytes, FOLLOW_UPS_PERCENT if follows_up else STARTS_PERCENT)

        if theme is not None:
            policy = theme.policy
            if policy.max_sessions and theme.unfinished >= policy.max_sessions:
                _raise_exceeded("max_sessions", theme.unfinished + 1, policy.max_sessions)
            if (policy.max_active or group) and repeat_after_ms is None:
                self._check_capacity(theme, group)

        if tables.last_session_id >= COUNTER_MAX:
            _raise_exceeded("session_id", tables.last_session_id + 1, COUNTER_MAX)
        if repeat_after_ms is not None:
            self._check_repeat_ms(repeat_after_ms)
        elif consumer_id is not None and consumer_id not in tables.consumers:
            tables.check_consumer(consumer_id)

        # All checks have passed. Nothing below may raise `Refused`.
        if theme is None:
            theme = tables.open_theme(theme_id)
        if replaced is not None:
            self._free_key(replaced, keeps_result=keeps_result)

        now_ms = tables.now_ms
        session_id = tables.last_session_id + 1
        tables.last_session_id = session_id
        chunks = [data] if data else []
        session = Session(session_id, theme, key, chunks, size_bytes, priority, now_ms, trace)
        if key is not None:
            session.epoch = tables.key_epoch

        if repeat_after_ms is not None:
            session.due_ms = now_ms + repeat_after_ms
            session.phase = STORED
        else:
            session.phase = ACTIVE
            session.epoch += 1
            session.attempts = 1
            if consumer_id is not None:
                session.consumer = tables.open_consumer(consumer_id)
            session.lease_ms = theme.policy.lease_ms
            session.progress_ms = theme.policy.progress_ms

        if group:
            self._change_tracker.on_created(tables.add_group(session, group))
        tables.keep(session)
        _NEW.check(NOTHING, session.phase)

        self.events.append((_CREATED, session_id, theme_id, key, 1))
        if session.phase is READY:
            self.events.append((_READY, session_id, theme_id, key, 1))
        epoch = session.epoch if session.phase is ACTIVE else 0
        return Created(session_id, epoch, 1, True)  # noqa: FBT003 - keywords are slower

    def _is_for_open_run(self) -> bool:
        """Whether the current transaction links children, or gives up a run that it holds."""
        if self._change_tracker.undo is None:
            return False

        for operation in self.capacity.txn:
            if type(operation) is not tuple or not operation[2:]:
                continue
            # The third field has the children, the epoch, or a holder's verdict.
            if operation[0] in _OPEN_RUN_CODES and operation[2] is not None:
                return True
        return False

    def _free_key(self, done: Session, *, keeps_result: bool) -> None:
        """Free the key of a session that is done. It stays with `keeps_result`, or for a parent."""
        if keeps_result or self._links.holds(done.session_id):
            _NEW.check(DONE, DONE)
            self._change_tracker.will_change(done)
            key = done.key
            self._tables.free_key(done)
            if keeps_result and key is not None and self._tables.level >= HEADROOM_LEVEL:
                self._tables.add(self._tables.as_superseded(done, key))
        else:
            _NEW.check(DONE, NOTHING)
            self._end(done)

    def _new_with_held_key(self, existing: Session, data: bytes, on_conflict: int) -> Created:
        """Apply a New whose key is taken: return that session, refuse, or bring it forward."""
        if on_conflict == OnConflict.RETURN_EXISTING:
            return Created(existing.session_id, 0, existing.revision, False)  # noqa: FBT003

        source = existing.phase
        if on_conflict == OnConflict.REJECT or not _NEW.allows(source, READY):
            raise Refused(KeyConflict(existing.session_id, source.name.lower()))
        if data:
            if self._tables.is_declared_run(existing) and _RECORD.fullmatch(data) is None:
                raise Refused(Malformed(_NO_RECORD))
            self._check_growth(existing, len(data))

        self._revise(existing)
        self._tables.leave(existing)
        if data:
            self._tables.add_chunk(existing, data)
        # A session that is already due keeps its place in the queue.
        existing.due_ms = min(existing.due_ms, self._tables.now_ms)
        if self._tables.is_handed_back(existing):
            existing.due_ms = min(existing.due_ms, existing.touched_ms)
        self._tables.enter(existing)
        _NEW.check(source, existing.phase)

        if data:
            self._emit(_APPENDED, existing)
        self._emit_stored(existing)
        return Created(existing.session_id, 0, existing.revision, False)  # noqa: FBT003

    def acquire(self, operation: tuple[Any, ...]) -> tuple[Acquired, ...]:
        _, theme_ids, count, consumer_id = operation
        tables = self._tables
        limits = tables.limits
        self._check_acquire(theme_ids, count)

        consumer = None
        if consumer_id in tables.consumers:
            # Renew the consumer's leases now, even if it gets no session below.
            consumer = tables.open_consumer(consumer_id)
        elif consumer_id is not None:
            tables.check_consumer(consumer_id)

        queue = self._themes_to_serve(theme_ids)
        if not queue:
            return ()

        # All Acquires and Releases of a batch share one limit for their number of sessions.
        free_count = limits.batch_acquired - self.handed_out
        if free_count < count:
            count = free_count
            tables.awake.update(queue)  # wakes waiting clients, which send another Acquire
        if count <= 0:
            return ()

        if consumer is None and consumer_id is not None:
            consumer = tables.open_consumer(consumer_id)

        # In each round, every theme gives one session.
        acquired: list[Acquired] = []
        # The limit for the data of all acquired sessions together.
        free_bytes = limits.session_bytes
        while queue and len(acquired) < count:
            for theme in queue[: count - len(acquired)]:
                session = tables.open_session(theme.next_id)
                if count > 1:  # a single session is handed out whatever its size
                    free_bytes -= session.data_bytes
                if free_bytes < 0 and acquired:
                    tables.awake.update(queue)  # wakes clients for the remaining sessions
                    count = 0
                    break

                acquired.append(self._activate(session, _ACQUIRE, consumer))
                self._serve(theme, session)
            if len(acquired) < count:
                queue = [theme for theme in queue if theme.can_serve]

        self.handed_out += len(acquired)
        return tuple(acquired)

    def _check_acquire(self, theme_ids: tuple[Any, ...], count: int) -> None:
        if not theme_ids:
            raise Refused(Malformed(_NO_THEMES))
        for theme_id in theme_ids:
            if type(theme_id) is not int:
                raise Refused(Malformed(_NO_THEMES))
        for theme_id in theme_ids:
            if not 0 <= theme_id <= THEME_MAX:
                raise Refused(Malformed("theme is not a uint32"))

        limits = self._tables.limits
        if len(theme_ids) > limits.acquire_themes:
            _raise_exceeded("acquire_themes", len(theme_ids), limits.acquire_themes)
        if not 0 < count <= limits.acquire_count:
            _raise_exceeded("acquire_count", count, limits.acquire_count)

    def _themes_to_serve(self, theme_ids: tuple[Any, ...]) -> list[Theme]:
        """The themes that can hand out a session now, least recently served first."""
        themes = [self._tables.themes.get(theme_id) for theme_id in theme_ids]
        queue = [theme for theme in themes if theme is not None and theme.can_serve]
        if len(queue) > 1:
            return sorted(set(queue), key=_BY_TURN)
        return queue

    def acquire_session(self, operation: tuple[Any, ...]) -> Acquired:
        _, target, consumer_id, if_revision = operation
        session = self._find(target, None, _ACQUIRE_SESSION, if_revision)
        self._check_capacity(session.theme, session.group)
        self.capacity.check_delivery(session.theme, target)
        consumer = None
        if consumer_id is not None:
            self._tables.check_consumer(consumer_id)
            consumer = self._tables.open_consumer(consumer_id)
        return self._activate(session, _ACQUIRE_SESSION, consumer)

    def append(self, operation: tuple[Any, ...]) -> int:
        _, target, epoch, data, if_revision = operation
        session = self._find(target, epoch, _APPEND, if_revision)
        if data:
            self._check_growth(session, len(data))

        self._revise_and_renew(session)
        if self._tables.unused:
            self._tables.mark_used(session, epoch)
        if data:
            self._tables.add_chunk(session, data)

        revision = session.revision
        self.events.append(
            (_APPENDED, session.session_id, session.theme.theme_id, session.key, revision)
        )
        return revision

    def replace(self, operation: tuple[Any, ...], taken: tuple[int, ...] = ()) -> int:
        _, target, epoch, data, if_revision = operation
        tables = self._tables
        if taken and (self._change_tracker.undo is not None or set(map(type, taken)) != {int}):
            raise Refused(Malformed("taken is a list of numbers, and not in a transaction"))
        session = self._find(target, epoch, _REPLACE, if_revision)

        chunks_bytes = sum(map(len, session.chunks))
        if len(data) > tables.limits.chunk_bytes:
            _raise_exceeded("chunk_bytes", len(data), tables.limits.chunk_bytes)
        self._check_session_bytes(session, len(data) - chunks_bytes)
        growth_bytes = -chunks_bytes - len(session.chunks) * CHUNK_OVERHEAD_BYTES
        if data:
            growth_bytes += len(data) + CHUNK_OVERHEAD_BYTES
        self.capacity.check(growth_bytes, has_headroom=epoch is not None)

        # A run ends a round by replacing its data with the next call. The history needs the
        # old data, so report the end first.
        if session.theme.history or session.theme.theme_id in self._functions:
            self._report_end(session, End.REPLACED, epoch, data, session.theme.keep_ms)

        self._revise_and_renew(session)
        if tables.unused:
            tables.mark_used(session, epoch)
        self._change_tracker.on_rewritten(session)
        session.chunks = [data] if data else []
        tables.resize(session, growth_bytes)

        if taken and session.session_id in tables.messages:
            tables.forget_messages(session, frozenset(taken))
        if self._links.parents.size:
            tables.end_links(session.session_id)
        self._emit(_REPLACED, session)
        return session.revision

    def touch(self, operation: tuple[Any, ...]) -> int:
        _, target, epoch, consumer_id = operation
        session = self._find(target, epoch, _TOUCH, None)
        consumer = session.consumer
        if consumer_id is not None:
            self._tables.check_consumer(consumer_id)
            consumer = self._tables.open_consumer(consumer_id)

        self._change_tracker.will_change(session)
        if consumer is not session.consumer:
            self._tables.rebind(session, consumer)
            self.moved.append(session.session_id)
        self._renew(session)
        return session.revision

    def reset_failures(self, operation: tuple[Any, ...]) -> int:
        _, target, epoch = operation
        session = self._find(target, epoch, _RESET_FAILURES, None)
        self._renew(session)
        if session.failures > 1:
            # This entry resets `failures`, which counts only the entries that follow it.
            self._add_history(session, Cause.REPEATED, MADE_PROGRESS)
        return session.revision

    def claim(self, operation: tuple[Any, ...]) -> Acquired:
        _, target, epoch, consumer_id, earlier_consumers = operation
        if not set(map(type, earlier_consumers)) <= {bytes}:
            raise Refused(Malformed("was is not a list of consumers"))

        # A caller that lost the response with its epoch names its earlier connections instead.
        session = self._session_at(target)
        if session.consumer is None or session.consumer.consumer_id not in earlier_consumers:
            session = self._find(target, epoch, _CLAIM, None)
        self._tables.check_consumer(consumer_id)

        consumer = self._tables.open_consumer(consumer_id)
        self._renew(session)
        if self._tables.unused:
            self._tables.mark_used(session, epoch)

        session.epoch += 1
        self._tables.rebind(session, consumer)
        self.moved.append(session.session_id)
        _CLAIM.check(ACTIVE, ACTIVE)
        return Acquired(session.session_id, session.epoch, session.revision)

    def store(self, operation: tuple[Any, ...]) -> Stored:
        _, target, epoch, repeat_after_ms, cause, reason, if_revision = operation
        pauses_group = cause == Cause.PAUSES_GROUP
        if cause not in _STORE_CAUSES or (pauses_group and self._tables.level < DEFAULTS_LEVEL):
            raise Refused(Malformed("cause is out of range"))
        if pauses_group and (epoch is None or repeat_after_ms is None):
            raise Refused(Malformed("a Store that pauses a group needs an epoch and a time"))
        self._check_reason(reason)
        if repeat_after_ms is not None:
            self._check_repeat_ms(repeat_after_ms)

        if cause == Cause.STALE:
            return self._reap(operation)
        session = self._find(target, epoch, _STORE, if_revision)
        if session.phase is ACTIVE:
            self._renew(session)
            if self._tables.unused and cause != Cause.SHUTDOWN:
                self._tables.mark_used(session, epoch)
            return self._store_active(
                session, _STORE, repeat_after_ms, _STORE_CAUSES[cause], reason
            )

        # A producer changes only the due time, so a waiting session still waits for a message.
        if repeat_after_ms is None:
            repeat_after_ms = session.theme.policy.delay_ms(session.session_id, session.attempts)
        self._reschedule(session, _STORE, session.phase, repeat_after_ms)
        return Stored(session.session_id, session.revision, session.due_ms, parked=False)

    def _reap(self, operation: tuple[Any, ...]) -> Stored:
        """Apply a Store of the reaper, after checking again that the lease has expired."""
        _, target, epoch, repeat_after_ms, _, reason, if_revision = operation
        if epoch is None:
            raise Refused(Malformed("a Store of cause stale shows the epoch that it found"))
        if self.term < self._tables.term:
            raise Refused(StaleTerm(self.term, self._tables.term))

        session = self._find(target, epoch, _REAP, if_revision)
        if session.deadline_ms > self._tables.now_ms:
            raise Refused(NotStale(session.session_id, session.deadline_ms))
        return self._store_active(session, _REAP, repeat_after_ms, Cause.STALE, reason)

    def release(self, operation: tuple[Any, ...]) -> int:
        """Store the sessions of a disconnected consumer, without knowing the sessions' epochs.

        Sessions that another consumer has resumed meanwhile are not affected.
        """
        _, consumer_id, count, cause, reason = operation
        if cause not in _RELEASE_CAUSES:
            raise Refused(Malformed("cause is out of range"))
        self._check_reason(reason)
        limits = self._tables.limits
        if not 0 < count <= limits.acquire_count:
            _raise_exceeded("acquire_count", count, limits.acquire_count)

        consumer = self._tables.consumers.get(consumer_id)
        if consumer is None:
            return 0

        # If the batch reaches its limit, the result tells the caller how many sessions are left.
        count = max(min(count, limits.batch_acquired - self.handed_out), 0)
        # Lowest ids first, because the order in `consumer.groups` differs between nodes.
        held = nsmallest(count, chain.from_iterable(consumer.groups.values()))
        self.handed_out += len(held)
        for session_id in held:
            session = self._unpacked[session_id]
            self._store_active(session, _STORE, None, _RELEASE_CAUSES[cause], reason)
        return consumer.population

    def _store_active(
        self, session: Session, rule: Rule, repeat_after_ms: int | None, cause: Cause, reason: str
    ) -> Stored:
        """Take a session from its holder, and store it, or park it after too many failures."""
        tables = self._tables
        if tables.is_hand_back(cause, reason):
            return self._hand_back(session, repeat_after_ms or 0, reason)

        last_due_ms = session.due_ms
        keeps_place = (
            tables.level >= INTERRUPTIONS_LEVEL
            and is_interrupted(session, cause, repeat_after_ms, tables.level)
            and may_keep_place(lasting_history(tables, session), histories.entries_max(tables))
        )

        policy = session.theme.policy
        knows_functions = tables.level >= FUNCTIONS_LEVEL
        attempts = session.attempts
        parks = False
        if cause is Cause.SHUTDOWN:
            # A shutdown does not count as an attempt.
            attempts -= 1
            repeat_after_ms = repeat_after_ms or 0
        elif cause is Cause.REQUESTED and repeat_after_ms is not None and knows_functions:
            # The holder has chosen the time of the next attempt, so this is no failure.
            cause = Cause.REPEATED
        elif cause is not Cause.PAUSES_GROUP or repeat_after_ms is None:
            # The attempt has failed. Below level 3, all attempts count as failures.
            failures = session.failures if knows_functions else attempts
            parks = 0 < policy.max_attempts <= failures
            if repeat_after_ms is None:
                repeat_after_ms = policy.delay_ms(session.session_id, failures)

        self._deactivate(session, rule, PARKED if parks else STORED, cause, reason)
        session.attempts = attempts
        if keeps_place and not parks:
            session.due_ms = kept_due_ms(tables, session, last_due_ms)
        elif not parks:
            session.due_ms = tables.now_ms + repeat_after_ms
        self._settle(session, rule)
        return Stored(session.session_id, session.revision, session.due_ms, parks)

    def _hand_back(self, session: Session, after_ms: int, reason: str) -> Stored:
        """Undo the delivery of a session that its holder has not started."""
        tables = self._tables
        due_ms = min(session.due_ms, tables.now_ms)  # AcquireSession can take a session early
        refund_delivery(tables, session)

        self._deactivate(session, _STORE, STORED, Cause.SHUTDOWN, reason)
        session.attempts -= 1
        session.touched_ms = due_ms
        session.due_ms = tables.now_ms + after_ms if after_ms else due_ms
        self._settle(session, _STORE)
        return Stored(session.session_id, session.revision, session.due_ms, parked=False)

    def park(self, operation: tuple[Any, ...]) -> int:
        _, target, epoch, reason, if_revision = operation
        self._check_reason(reason)
        session = self._find(target, epoch, _PARK, if_revision)

        self._renew(session)
        if self._tables.unused:
            self._tables.mark_used(session, epoch)
        self._deactivate(session, _PARK, PARKED, Cause.PARKED, reason)
        self._settle(session, _PARK)
        return session.revision

    def unpark(self, operation: tuple[Any, ...]) -> Stored:
        _, target, if_revision = operation
        session = self._find(target, None, _UNPARK, if_revision)
        self._reschedule(session, _UNPARK, STORED, 0)
        session.attempts = 0
        return Stored(session.session_id, session.revision, session.due_ms, parked=False)

    def remove(self, operation: tuple[Any, ...], *, is_abandoned: bool = False) -> int | Dropped:
        _, target, epoch, if_revision = operation
        session = self._find(target, epoch, _REMOVE, if_revision)
        if self.handled is not None:
            if epoch is None:
                raise Refused(Malformed("handled needs an epoch"))
            self.inboxes.check_end(session, self.handled)
        if not self._has_mail(session):
            return self._remove(session, epoch, is_abandoned=is_abandoned)

        if self.handled is None:
            self.inboxes.report_removal(session)
        is_held = epoch is not None
        dropped, resent = self.inboxes.close(
            session, self.handled, is_verdict=is_held, may_resend=is_held
        )
        revision = self._remove(session, epoch, is_abandoned=is_abandoned)
        self.settle_messages()
        return Dropped(revision, dropped, resent) if dropped or resent else revision

    def _has_mail(self, session: Session) -> bool:
        """Whether a session has messages or an inbox."""
        tables = self._tables
        if tables.inboxes.size and session.session_id in tables.inboxes:
            return True
        return tables.messages.size > 0 and session.session_id in tables.messages

    def _remove(self, session: Session, epoch: int | None, *, is_abandoned: bool) -> int:
        _REMOVE.check(session.phase, NOTHING)
        if session.phase is DONE:
            self._delete_details(session)
        else:
            if session.theme.history or session.theme.theme_id in self._functions:
                self._report_end(session, End.REMOVED, epoch, b"", session.theme.keep_ms)
            if session.key is not None and session.key == SCHEDULE_KEY:
                self._end_schedule(session, is_abandoned=is_abandoned)

        if self._tables.unused:
            self._tables.mark_used(session, epoch)
        return self._end(session)

    def erase(self, operation: tuple[Any, ...]) -> None:
        _, ids, keep_ms, schedules = operation
        tables = self._tables
        index = self._tables.applied_index
        if max(len(ids), len(schedules)) > ERASED_MAX or not 0 < keep_ms <= TIME_MAX_MS:
            raise Refused(Malformed("too many sessions, or keep_ms is out of range"))
        if not all(type(number) is int for number in (*ids, *schedules)):
            raise Refused(Malformed("an id or a theme is not an int"))
        if not all(0 < session_id <= tables.last_session_id for session_id in ids):
            raise Refused(SessionNotFound())
        self.capacity.check(DELETION_BYTES * (len(ids) + 1), has_headroom=True)

        # A session that no longer exists can still have rows in the history.
        for session_id in ids:
            if tables.has_session(session_id):
                session = tables.open_session(session_id)
                epoch = session.epoch if session.phase is ACTIVE else None
                self.inboxes.report_removal(session)
                self.inboxes.close(session, None, is_verdict=False, may_resend=False)
                self._remove(session, epoch, is_abandoned=False)
            tables.delete(Deletion(session_id, index, tables.now_ms + keep_ms, only_details=False))

        # A function keeps the call of its removed schedule, which must be erased too.
        for theme_id in schedules:
            function = tables.functions.get(theme_id)
            if function is not None and function.removal is not None:
                self._change_tracker.will_change(function)
                function.removal = function.removal._replace(call=b"")

        # This deletion never expires. It records the log index of the last Erase.
        tables.delete(Deletion(ERASURE, index, HELD_MS, only_details=False))

    def shorten_keep(self, operation: tuple[Any, ...]) -> int:
        _, ids, keep_ms = operation
        if len(ids) > SHORTENED_MAX or not set(map(type, ids)) <= {int}:
            raise Refused(Malformed("too many sessions, or an id is not an int"))
        self._check_repeat_ms(keep_ms)

        tables = self._tables
        count = 0
        for session_id in ids:
            if not tables.has_session(session_id) or not tables.is_done(session_id):
                continue

            done = tables.open_session(session_id)
            # The new time must be in the future, because `enter` makes a due session READY.
            due_ms = max(done.updated_ms + keep_ms, tables.now_ms + 1)
            if due_ms < done.due_ms < HELD_MS:
                self._change_tracker.will_change(done)
                tables.leave(done)
                done.due_ms = due_ms
                tables.enter(done)
                count += 1
        return count

    def expire_parked(self) -> None:
        """Remove a page of the sessions that have been parked for `keep_parked_ms`, for a Tick."""
        for _ in range(self._tables.limits.tick_page):
            session = self._tables.expired_parked()
            if session is None:
                break

            _TICK.check(PARKED, NOTHING)
            if session.theme.history:
                self._report_end(session, End.EXPIRED, None, b"", session.theme.keep_ms)
            self.inboxes.report_removal(session)
            self.inboxes.close(session, None, is_verdict=False, may_resend=True)
            self._end(session)
            self.settle_messages()

    def evict(self, before_bytes: int) -> tuple[tuple[int, int], ...]:
        """Remove the oldest superseded results that do not fit. Returns their ids and themes.

        A batch makes up for its own growth since `before_bytes`. Beyond that, as after a change of
        the limit, it evicts one page.
        """
        tables = self._tables
        evicted: list[tuple[int, int]] = []
        while tables.total_bytes > tables.limits.state_bytes:
            session_id = tables.superseded.evictable.first()
            has_page = len(evicted) >= tables.limits.tick_page
            if session_id is None or (has_page and tables.total_bytes <= before_bytes):
                break

            done = tables.open_session(session_id)
            _REMOVE.check(done.phase, NOTHING)
            self._end(done)
            evicted.append((session_id, done.theme.theme_id))
        return tuple(evicted)

    def _delete_details(self, done: Session) -> None:
        """Delete a removed result's details from the history, unless the theme keeps them."""
        tables = self._tables
        theme = done.theme
        # The theme may have had a history when the session ended, even if it has none now.
        may_have_details = theme.policy.history != 0 or theme.theme_id in tables.functions
        if may_have_details and theme.history != _FULL and done.due_ms != HELD_MS:
            index = tables.applied_index
            tables.delete(Deletion(done.session_id, index, done.due_ms, only_details=True))

    def _end_schedule(self, session: Session, *, is_abandoned: bool) -> None:
        """Record how the schedule of a declared function ends."""
        tables = self._tables
        function = tables.functions.get(session.theme.theme_id)
        if function is None:
            return

        self._change_tracker.will_change(function)
        is_cancelled = CANCEL in [message.name for message in tables.messages_of(session)]
        call = session.chunks[0] if session.chunks else b""
        function.removal = Removal(
            is_abandoned and not is_cancelled,
            tables.now_ms,
            len(session.chunks) > 1,
            call if len(call) <= REMOVED_CALL_BYTES_MAX else b"",
        )

    def finish(self, operation: tuple[Any, ...]) -> int | Dropped:
        _, target, epoch, result_data, keep_ms, seen = operation
        self._check_repeat_ms(keep_ms)
        tables = self._tables
        session = self._find(target, epoch, _FINISH, None)
        if seen is not None and self._has_unseen(session, seen):
            raise Refused(
                UnseenMessages(session.session_id, tables.next_message(session.session_id))
            )
        if self.handled is not None:
            self.inboxes.check_end(session, self.handled)
            seen = self.handled
        self._check_only_chunk(len(result_data))

        if not self._has_mail(session):
            return self._finish(session, epoch, result_data, keep_ms)

        dropped, resent = self.inboxes.close(session, seen, is_verdict=True, may_resend=True)
        revision = self._finish(session, epoch, result_data, keep_ms)
        self.settle_messages()
        return Dropped(revision, dropped, resent) if dropped or resent else revision

    def _finish(self, session: Session, epoch: int | None, result_data: bytes, keep_ms: int) -> int:
        tables = self._tables
        if session.theme.history or session.theme.theme_id in self._functions:
            self._report_end(session, End.FINISHED, epoch, result_data, keep_ms)
        if session.key is not None and session.key == SCHEDULE_KEY:
            self._end_schedule(session, is_abandoned=False)
        if tables.unused:
            tables.mark_used(session, epoch)
        if self._links.parents.size:
            tables.end_links(session.session_id)

        # If `keep_ms` is 0, the result stays only if a parent needs it.
        if not keep_ms and not (
            self._links.by_child.size and self._links.holds(session.session_id)
        ):
            _FINISH.check(ACTIVE, NOTHING)
            self._emit(_DONE, session)
            return self._end(session)

        used_bytes = tables.used_bytes
        self._deactivate(session, _FINISH, DONE, Cause.REQUESTED, "")
        tables.open_count -= 1
        tables.histories_bytes -= session.history_bytes
        session.due_ms = tables.now_ms + keep_ms if keep_ms else HELD_MS
        if session.session_id in tables.messages:
            tables.unneeded[session.session_id] = None

        # The result replaces the chunks and the messages. Published values stay.
        growth_bytes = -session.data_bytes - len(session.chunks) * CHUNK_OVERHEAD_BYTES
        if tables.values.size:
            growth_bytes += tables.values_bytes(session.session_id)
        if result_data:
            growth_bytes += len(result_data) + CHUNK_OVERHEAD_BYTES
        self._change_tracker.on_rewritten(session)
        session.chunks = [result_data] if result_data else []
        tables.resize(session, growth_bytes)

        # `_settle` adds the result to the theme's total, with its discount.
        before_bytes = tables.results_bytes(session.theme)
        self._settle(session, _FINISH)
        session.theme.finished_bytes += tables.results_bytes(session.theme) - before_bytes
        if not keep_ms:
            tables.expire_key(session)
        self.capacity.on_verdict(session.theme, used_bytes)
        return session.revision

    def send(self, operation: tuple[Any, ...]) -> Sent:
        _, target, name, data, start = operation
        _check_name(name)
        if self.signed_by and name == CANCEL and not data:
            data = CANCELLED_BY + self.signed_by.encode()
        if name == NOTICE and self._tables.level >= LINKS_LEVEL:
            raise Refused(Malformed(f"only the cluster sends {NOTICE}"))

        starts_session = False
        if start is not None:
            if type(target) is int:
                raise Refused(Malformed("start is for a theme and a key"))
            existing = self._by_key(target)
            starts_session = existing is None or existing.phase is DONE

        size_bytes = MESSAGE_OVERHEAD_BYTES + len(name) + len(data)
        if starts_session:
            theme_id, key = target
            new_session_bytes = (
                SESSION_OVERHEAD_BYTES + len(key) + CHUNK_OVERHEAD_BYTES + len(start)
            )
            self._check_message(
                len(data), 0, len(start) + size_bytes, new_session_bytes + size_bytes
            )
            on_conflict = OnConflict.BRING_FORWARD
            created = self.new(
                (New.code, theme_id, key, start, PRIORITY_DEFAULT, 0, on_conflict, None, b""),
                keeps_result=self.inboxes.keeps_result(theme_id, start),
            )
            session = self._unpacked[created.session_id]
        else:
            session = self._find(target, None, _SEND, None)
            count = len(self._tables.messages_of(session)) - self._notice_count(session)
            session_bytes = self._limited_bytes(session) + size_bytes
            if start and self.inboxes.keeps_start(session):
                # No limit can refuse the new session later, so its data is checked now.
                self._check_only_chunk(len(start), size_bytes)
                size_bytes += len(start)
            self._check_message(len(data), count, session_bytes, size_bytes)

        if self.inboxes.resends and self._tables.level >= VERDICTS_LEVEL:
            self._resend_first(session)
        self.inboxes.expect_message(session, None if starts_session else start)
        return Sent(session.session_id, self._deliver(session, name, data), starts_session)

    def _resend_first(self, session: Session) -> None:
        """Let late messages go ahead of those of a transaction that uses their key again."""
        for resend in list(self.inboxes.resends):
            if resend.theme_id == session.theme.theme_id and resend.key == session.key:
                self.inboxes.resends.remove(resend)
                self._resend(resend, session)

    def settle_messages(self) -> None:
        """Delete handled messages, and give unseen ones to the next sessions with their keys.

        Does nothing during a transaction, which may still create a session with such a key.
        The messages were acknowledged, so no limit refuses them or their new session.
        """
        if self._change_tracker.undo is not None:
            return
        if self._tables.handled and self._tables.level >= VERDICTS_LEVEL:
            self._tables.forget_handled()  # level 12 waits until the end of the batch

        for resend in self.inboxes.resends:
            session = self._by_key((resend.theme_id, resend.key))
            if session is not None and session.phase is DONE:
                # The result stays for the clients that wait for it.
                self._free_key(session, keeps_result=True)
                session = None
            if session is None:
                session = self._start_session(resend)
                resend.starts[0] = None  # a message begins only one session
            self._resend(resend, session)
        self.inboxes.resends.clear()

    def _resend(self, resend: Resend, session: Session) -> None:
        first = 0
        for start, equal_starts in groupby(resend.starts):
            count = len(list(equal_starts))
            self.inboxes.expect_message(session, start, count)
            for message in resend.messages[first : first + count]:
                self._deliver(session, message.name, message.data)
            first += count

    def _start_session(self, resend: Resend) -> Session:
        """Create the session that a Send with `start` would create, but check no limit."""
        tables = self._tables
        tables.last_session_id += 1
        session = Session(
            session_id=tables.last_session_id,
            theme=tables.themes[resend.theme_id],
            key=resend.key,
            chunks=[],
            size_bytes=SESSION_OVERHEAD_BYTES + len(resend.key),
            priority=PRIORITY_DEFAULT,
            now_ms=tables.now_ms,
        )
        session.epoch = tables.key_epoch
        session.phase = STORED
        tables.keep(session)
        start = resend.starts[0]
        if start:
            tables.add_chunk(session, start)

        self._emit(_CREATED, session)
        if session.phase is READY:
            self._emit(_READY, session)
        return session

    def _deliver(self, session: Session, name: str, data: bytes) -> int:
        """Add a message, and wake the session if it waits for one. Returns the message's number."""
        self._change_tracker.will_change(session)
        number = self._tables.add_message(session, name, data)
        self._emit(_MESSAGE, session)
        if session.phase is WAITING:
            self._reschedule(session, _SEND, STORED, 0)
        return number

    def _check_message(
        self, message_bytes: int, count: int, session_bytes: int, growth_bytes: int
    ) -> None:
        """Check the limits for one more message.

        `count` is the current number of messages, and `session_bytes` the new size of the data.
        """
        limits = self._tables.limits
        if message_bytes > limits.chunk_bytes:
            _raise_exceeded("chunk_bytes", message_bytes, limits.chunk_bytes)
        if count >= limits.session_chunks:
            _raise_exceeded("session_chunks", count + 1, limits.session_chunks)
        if session_bytes > limits.session_bytes:
            _raise_exceeded("session_bytes", session_bytes, limits.session_bytes)
        self.capacity.check(growth_bytes, FOLLOW_UPS_PERCENT)

    def await_message(self, operation: tuple[Any, ...]) -> Stored:
        _, target, epoch, seen, repeat_after_ms = operation
        if repeat_after_ms is not None:
            self._check_repeat_ms(repeat_after_ms)
        session = self._find(target, epoch, _AWAIT, None)
        return self._await(session, seen, repeat_after_ms, "")

    def store_handled(self, operation: tuple[Any, ...]) -> Stored:
        """Apply the Store inside a `Handled`."""
        _, target, epoch, repeat_after_ms, cause, reason, if_revision = operation
        handled = self.handled or 0
        if cause != Cause.REQUESTED:
            raise Refused(Malformed("handled needs the cause requested"))
        self._check_reason(reason)
        if repeat_after_ms is not None:
            self._check_repeat_ms(repeat_after_ms)
        session = self._find(target, epoch, _AWAIT, if_revision)

        self.inboxes.delete_handled(session, handled)
        stored = self._await(session, handled, repeat_after_ms, reason)
        self.settle_messages()
        return stored

    def _await(
        self, session: Session, seen: int, repeat_after_ms: int | None, reason: str
    ) -> Stored:
        tables = self._tables
        if repeat_after_ms is None:
            repeat_after_ms = tables.limits.repeat_after_ms
        is_due = self._has_unseen(session, seen)

        if tables.unused:
            tables.mark_used(session, session.epoch)
        phase = STORED if is_due else WAITING
        self._deactivate(session, _AWAIT, phase, Cause.REPEATED, reason)
        if not is_due:
            session.due_ms = tables.now_ms + repeat_after_ms
        self._settle(session, _AWAIT)
        if tables.notices.size:
            tables.seen.append((session.session_id, seen))
        return Stored(session.session_id, session.revision, session.due_ms, parked=False)

    def _has_unseen(self, session: Session, seen: int) -> bool:
        """Whether a session has more messages than its holder has seen."""
        count = self._tables.next_message(session.session_id)
        if not 0 <= seen <= count:
            raise Refused(Malformed("seen is beyond the messages that there are"))
        # If all messages are handled and deleted, the next holder cannot know their count.
        return seen < count and session.session_id in self._tables.messages

    def link(self, operation: tuple[Any, ...]) -> Linked:
        _, target, to, notify, value = operation
        tables = self._tables
        links = self._links
        if notify not in (0, 1):
            raise Refused(Malformed("notify is 0 or 1"))
        if len(to) > LINK_TARGETS_MAX:
            _raise_exceeded("link_targets", len(to), LINK_TARGETS_MAX)
        if value:
            _check_name(value)

        ids = tuple([child if type(child) is int else self._id_by_key(child) for child in to])
        session = self._find(target, None, _LINK, None)
        parent_id = session.session_id
        children = [child_id for child_id in dict.fromkeys(ids) if tables.has_session(child_id)]
        if not children:
            return Linked(parent_id, ids, value)

        parent = links.parents.get(parent_id)
        growth_bytes = LINK_BYTES * [links.get(child_id, parent_id) for child_id in children].count(
            None
        )
        growth_bytes += PARENT_BYTES if parent is None else 0
        self.capacity.check(growth_bytes, has_headroom=session.phase is ACTIVE)
        if parent is None:
            parent = Parent(parent_id, session.revision)
            tables.add(parent)

        occasion = NO_NOTICE
        if notify:
            occasion = ON_VALUE if value else ON_END
        for child_id in children:
            # A parked child counts as open here: it may be unparked before the answer is read.
            self._link(parent, child_id, NO_NOTICE if tables.is_done(child_id) else occasion)
        return Linked(parent_id, ids, value)

    def _link(self, parent: Parent, child_id: int, notify: int) -> None:
        link = self._links.get(child_id, parent.session_id)
        if link is not None and self._links.counts(link):
            if notify > link.notify:
                self._set_notify(link, notify)
            return

        if link is not None:
            self._tables.discard(link)
        is_own = self._change_tracker.undo is not None and child_id > self.last_before_txn
        link = SessionLink(child_id, parent.session_id, parent.generation, notify, is_own=is_own)
        self._tables.add(link)

    def _set_notify(self, link: SessionLink, notify: int) -> None:
        self._change_tracker.will_change(link)
        link.notify = notify

    def _notify_parents(self, child: Session, occasion: int) -> None:
        """Send a notice to each parent that has asked for one on this occasion."""
        for link in self._links.of(child.session_id):
            if link.notify >= occasion and self._links.counts(link):
                self._set_notify(link, NO_NOTICE)
                parent = self._tables.open_session(link.parent_id)

                # A parent that is neither active nor waiting gets a limited number of notices.
                # Nothing is lost, because its next holder asks about the children with Link.
                listens = parent.phase is ACTIVE or parent.phase is WAITING
                if listens or self._notice_count(parent) < UNREAD_NOTICES_MAX:
                    self._deliver(parent, NOTICE, f"{child.session_id:x}".encode())

    def publish(self, operation: tuple[Any, ...]) -> int:
        _, target, epoch, name, data = operation
        _check_name(name)
        return self._set_values(self._find(target, epoch, _PUBLISH, None), epoch, {name: data})

    def set_values(self, operation: tuple[Any, ...]) -> int:
        _, target, epoch, pairs = operation
        for pair in pairs:
            if type(pair) is not tuple or tuple(map(type, pair)) not in _VALUE_SHAPES:
                raise Refused(Malformed("a value is a name, and bytes or None"))
            _check_name(pair[0])
        return self._set_values(self._find(target, epoch, _REPLACE, None), epoch, dict(pairs))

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
                _raise_exceeded("chunk_bytes", len(data), tables.limits.chunk_bytes)
            if name in values:
                if values[name].data == data:
                    continue  # A repeated request must not change the time of the value
                old.append(values[name])
            if data is not None:
                new.append(Value(session.session_id, name, data, tables.now_ms))

        count = len(values) - len(old) + len(new)
        if count > SESSION_VALUES_MAX:
            _raise_exceeded("session_values", count, SESSION_VALUES_MAX)
        growth_bytes = sum([value.size_bytes for value in new]) - sum(
            [value.size_bytes for value in old]
        )
        if growth_bytes > 0:
            self._check_session_bytes(session, growth_bytes)
        self.capacity.check(growth_bytes, has_headroom=epoch is not None)

        if session.phase is ACTIVE:
            self._renew(session)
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

        self._emit(_PUBLISHED, session)
        self._notify_parents(session, ON_VALUE)
        return session.revision

    def _end(self, session: Session) -> int:
        """Remove a session, and return its last revision."""
        revision = session.revision
        self._emit(_REMOVED, session)
        if self._links.parents.size:
            self._tables.end_links(session.session_id)
            self._notify_parents(session, ON_END)
        self._tables.drop(session)
        return revision

    def _report_end(
        self, session: Session, how: End, epoch: int | None, data: bytes, keep_ms: int
    ) -> None:
        """Report the end of a session. Call this after all checks, before the first change."""
        tables = self._tables
        theme = session.theme
        name = tables.names.get(theme.theme_id)
        messages = [
            (message.number, message.name, message.data, message.at_ms)
            for message in tables.messages_of(session)
        ]

        # Add a last `CANCEL` message, which tells the history who removed the session.
        if self.signed_by and how is End.REMOVED:
            number = tables.next_message(session.session_id)
            messages.append((number, CANCEL, CANCELLED_BY + self.signed_by.encode(), tables.now_ms))
        values = [
            (value.name, value.data, value.at_ms)
            for value in tables.values_of(session.session_id).values()
        ]

        ended = Ended(
            how,
            session.session_id,
            theme.theme_id,
            "" if name is None else name.name,
            session.key,
            session.group,
            session.created_ms,
            tables.now_ms,
            session.phase,
            epoch is not None,
            session.attempts,
            session.history,
            tuple(session.chunks),
            tuple(messages),
            tuple(sorted(values)),  # the order of the values differs between nodes
            data,
            keep_ms,
            theme.history,
            session.trace,
            session.size_bytes + len(data),
        )

        if theme.history:
            self.ended.append(ended)
        if theme.theme_id in self._functions:
            self.runs.append(ended)

    # Checks

    def _find(
        self, target: int | tuple[Any, ...], epoch: int | None, rule: Rule, if_revision: int | None
    ) -> Session:
        """Find the target of an operation, and check epoch, phase and revision."""
        session = self._session_at(target)

        if epoch is not None:
            if session.epoch != epoch or session.phase is not ACTIVE:
                raise Refused(LeaseLost(session.session_id, epoch, session.epoch))
            allowed = rule.by_holder[ACTIVE]
        else:
            allowed = rule.by_producer[session.phase]
        if not allowed:
            raise Refused(
                WrongPhase(session.session_id, session.phase.name.lower(), rule.act.value)
            )

        if if_revision is not None and if_revision != session.revision:
            raise Refused(RevisionMismatch(session.session_id, if_revision, session.revision))
        return session

    def _session_at(self, target: int | tuple[Any, ...]) -> Session:
        """Find the session of a target. Raises `Refused`."""
        if type(target) is int:
            session = self._unpacked.get(target)
            if session is None and target in self._tables.packed:
                session = self._tables.open_session(target)
        else:
            session = self._by_key(target)
        if session is None:
            raise Refused(SessionNotFound())
        return session

    def _by_key(self, target: Any) -> Session | None:  # noqa: ANN401 - a decoded tuple
        session_id = self._id_by_key(target)
        return self._tables.open_session(session_id) if session_id else None

    def _id_by_key(self, target: Any) -> int:  # noqa: ANN401 - any decoded value
        """The id of the session with this theme and key, or 0."""
        if type(target) is not tuple or tuple(map(type, target)) != (int, bytes):
            raise Refused(Malformed("a target is an id, or a theme and a key"))
        theme_id, key = target
        theme = self._tables.themes.get(theme_id)
        return 0 if theme is None else self._tables.id_by_key(theme, key) or 0

    def _notice_count(self, session: Session) -> int:
        return self._tables.notices.get(session.session_id) or 0

    def _limited_bytes(self, session: Session) -> int:
        """The size that `session_bytes` limits. Notices do not count."""
        return session.data_bytes - NOTICE_BYTES * self._notice_count(session)

    def _check_session_bytes(self, session: Session, growth_bytes: int) -> None:
        """Check `session_bytes` for a change of the chunks or values."""
        tables = self._tables
        bound = tables.limits.session_bytes
        size_bytes = self._limited_bytes(session) + growth_bytes
        if size_bytes > bound and tables.level >= VERDICTS_LEVEL:
            # Senders must not use up the capacity that the holder needs to handle their messages.
            messages_bytes = sum([message.size_bytes for message in tables.messages_of(session)])
            size_bytes = session.data_bytes - messages_bytes + growth_bytes
        if size_bytes > bound:
            _raise_exceeded("session_bytes", size_bytes, bound)

    def _check_repeat_ms(self, repeat_after_ms: int) -> None:
        bound_ms = self._tables.limits.repeat_after_ms
        if not 0 <= repeat_after_ms <= bound_ms:
            _raise_exceeded("repeat_after_ms", repeat_after_ms, bound_ms)

    def _check_reason(self, reason: str) -> None:
        bound = self._tables.limits.reason_chars
        if len(reason) > bound:
            _raise_exceeded("reason_chars", len(reason), bound)

    def _check_capacity(self, theme: Theme, group: str) -> None:
        if not theme.has_room:
            _raise_exceeded("max_active", theme.counts[ACTIVE] + 1, theme.policy.max_active)
        bound = theme.policy.max_active_per_group
        if group and 0 < bound <= theme.groups.active(group):
            _raise_exceeded("max_active_per_group", theme.groups.active(group) + 1, bound)

    def _check_only_chunk(self, chunk_bytes: int, messages_bytes: int = 0) -> None:
        """Check the size of a session with a single chunk and its messages."""
        limits = self._tables.limits
        if chunk_bytes > limits.chunk_bytes:
            _raise_exceeded("chunk_bytes", chunk_bytes, limits.chunk_bytes)
        if chunk_bytes + messages_bytes > limits.session_bytes:
            _raise_exceeded("session_bytes", chunk_bytes + messages_bytes, limits.session_bytes)

    def _free_notes(self, session: Session) -> int:
        """How many chunks of a run are a worker's cleanup notes, which `session_chunks` ignores."""
        tables = self._tables
        chunks = session.chunks
        if tables.level < VERDICTS_LEVEL or not tables.is_declared_call(
            session.theme.theme_id, chunks[0]
        ):
            return 0
        count = sum(chunk.startswith(b'{"n":0,') and b'"clean_up":"' in chunk for chunk in chunks)
        return min(count, FREE_NOTES_MAX)

    def _check_growth(self, session: Session, chunk_bytes: int) -> None:
        """Check the limits for one more chunk."""
        limits = self._tables.limits
        if chunk_bytes > limits.chunk_bytes:
            _raise_exceeded("chunk_bytes", chunk_bytes, limits.chunk_bytes)
        if len(session.chunks) >= limits.session_chunks:
            count = len(session.chunks) - self._free_notes(session)
            if count >= limits.session_chunks:
                _raise_exceeded("session_chunks", count + 1, limits.session_chunks)

        # `data_bytes` is slow to compute, and never above `size_bytes`.
        if session.size_bytes + chunk_bytes > limits.session_bytes:
            self._check_session_bytes(session, chunk_bytes)

        growth_bytes = chunk_bytes + CHUNK_OVERHEAD_BYTES
        if self._tables.used_bytes + growth_bytes > limits.state_bytes:
            self.capacity.check(growth_bytes, has_headroom=session.phase is ACTIVE)

    # Changes

    def _revise_and_renew(self, session: Session) -> None:
        """Raise the revision of a session before it changes. Renews its lease if it is active."""
        if session.mark != self._change_tracker.mark:
            self._change_tracker.will_change(session)
        now_ms = self._tables.now_ms
        session.revision += 1
        session.updated_ms = now_ms
        if session.phase is ACTIVE:
            session.touched_ms = now_ms

    def _revise(self, session: Session) -> None:
        """Raise the revision of a session before it changes, without renewing its lease."""
        if session.mark != self._change_tracker.mark:
            self._change_tracker.will_change(session)
        session.revision += 1
        session.updated_ms = self._tables.now_ms

    def _renew(self, session: Session) -> None:
        if session.mark != self._change_tracker.mark:
            self._change_tracker.will_change(session)
        session.touched_ms = self._tables.now_ms

    def _reschedule(self, session: Session, rule: Rule, phase: Phase, after_ms: int) -> None:
        """Give a new due time to a session that is not active."""
        source = session.phase
        self._revise(session)
        self._tables.leave(session)
        session.phase = phase
        session.due_ms = self._tables.now_ms + after_ms
        if self._tables.is_handed_back(session):
            if after_ms:  # it is postponed, so it must not return to its place
                self._set_history(session, session.history[:-1])
            else:
                session.due_ms = session.touched_ms
        self._tables.enter(session)
        rule.check(source, session.phase)
        self._emit_stored(session)

    def _activate(self, session: Session, rule: Rule, consumer: Consumer | None) -> Acquired:
        rule.check(session.phase, ACTIVE)
        if session.theme.theme_id in self._functions:
            self._report_move(session, ACTIVE, 0)

        policy = session.theme.policy
        self._revise(session)
        self._tables.leave(session)
        session.phase = ACTIVE
        session.epoch += 1
        session.attempts += 1
        session.touched_ms = self._tables.now_ms
        session.consumer = consumer
        session.lease_ms = policy.lease_ms
        session.progress_ms = policy.progress_ms
        self._tables.enter(session)

        if self._has_mail(session):
            # The response to a transaction has no messages.
            with_messages = self.with_messages and self._change_tracker.undo is None
            self.inboxes.hand_out(session, with_messages=with_messages)
        self._emit(_ACQUIRED, session)
        return Acquired(session.session_id, session.epoch, session.revision)

    def _deactivate(
        self, session: Session, rule: Rule, phase: Phase, cause: Cause, reason: str
    ) -> None:
        """Take a session from its holder. `_settle` must follow, to index the session again."""
        rule.check(session.phase, phase)
        if session.theme.theme_id in self._functions and phase is not DONE:
            self._report_move(session, phase, int(cause))

        self._revise(session)
        self._tables.leave(session)
        session.phase = phase
        session.due_ms = self._tables.now_ms
        session.consumer = None
        session.lease_ms = 0
        session.progress_ms = 0
        self._add_history(session, cause, reason)

    def _settle(self, session: Session, rule: Rule) -> None:
        """Index a session again after `_deactivate`, and report its new phase."""
        self._tables.enter(session)
        rule.check(ACTIVE, session.phase)
        if session.phase is PARKED or session.phase is DONE:
            self._emit(_PARKED if session.phase is PARKED else _DONE, session)
            if self._links.parents.size:
                self._notify_parents(session, ON_END)
        else:
            self._emit_stored(session)

    def _add_history(self, session: Session, cause: Cause, reason: str) -> None:
        self._set_history(session, histories.with_entry(self._tables, session, cause, reason))

    def _set_history(self, session: Session, history: tuple[HistoryEntry, ...]) -> None:
        before_bytes = session.history_bytes
        session.history = history
        growth_bytes = session.history_bytes - before_bytes
        self._tables.resize(session, growth_bytes)
        self._tables.histories_bytes += growth_bytes

    def _serve(self, theme: Theme, session: Session) -> None:
        """Record that a theme has handed out a session."""
        if theme.mark != self._change_tracker.mark:
            self._change_tracker.will_change(theme)
        self._tables.turn += 1
        theme.served = self._tables.turn
        if theme.policy.take_turns and session.group:
            self._tables.count_turn(theme, session.group)
        if theme.policy.max_starts_per_minute:
            self._tables.count_start(theme)

    def _emit(self, kind: EventKind, session: Session) -> None:
        self.events.append(
            (kind, session.session_id, session.theme.theme_id, session.key, session.revision)
        )

    def _report_move(self, session: Session, phase: Phase, cause: int) -> None:
        theme_id = session.theme.theme_id
        now_ms = self._tables.now_ms
        waited_ms = max(now_ms - session.due_ms, 0)
        move = session.session_id, theme_id, phase, cause, waited_ms, now_ms, session.group
        self.runs.append(move)

    def _emit_stored(self, session: Session) -> None:
        self._emit(_STORED, session)
        if session.phase is READY:
            self._emit(_READY, session)
