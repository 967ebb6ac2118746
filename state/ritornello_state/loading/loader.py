"""Loads a state from the items of a checkpoint, which may be damaged.

The items must have the order of a capture: META, then the records by kind, then CHECK. Each item is
checked by itself and against earlier items. At the end, the digest of the loaded state must be the
one in CHECK. Any problem raises `DamagedStateError` with the name of the item.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import groupby
from operator import attrgetter
from typing import Any

from ritornello_state import codec, parked_messages, records
from ritornello_state.apply.worker_operations import hash_of
from ritornello_state.checkpoints import layout
from ritornello_state.containers.group_queues import HASH_BYTES
from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.errors import DamagedStateError, Failure
from ritornello_state.indexes.links import ON_VALUE
from ritornello_state.levels import PAGING_LEVEL
from ritornello_state.limits import (
    COUNTER_MAX,
    LIMIT_RANGES,
    LIMITS,
    SEQUENCE_MAX,
    THEME_MAX,
    TIME_MAX_MS,
    Range,
)
from ritornello_state.loading.corruption import checked_int, damaged, require
from ritornello_state.loading.key_index import complete_keys
from ritornello_state.loading.preparation import DUE_MAX_MS, Bounds, Prepared, prepare
from ritornello_state.loading.sessions import add_group, add_sessions, grow, owner_of
from ritornello_state.members import members_of
from ritornello_state.old_levels import FUNCTIONS_LEVEL, LIMITS_LEVEL, OVERFLOW_LEVEL
from ritornello_state.policy import (
    POLICY_RANGES,
    Defaults,
    History,
    Policy,
)
from ritornello_state.results import unpack_result
from ritornello_state.state_machine import StateMachine
from ritornello_state.tables import Tables
from ritornello_state.transitions import DONE

_number = attrgetter("number")
_STARTED_MAX_US = 2 * TIME_MAX_MS * 1000


def load(items: Iterable[layout.Item]) -> StateMachine:
    """Load a state from the items of a whole capture. Raises `DamagedStateError`."""
    loader = Loader()
    loader.feed(items)
    return loader.finish()


class Loader:
    """Loads a state from the items of a whole capture, piece by piece."""

    def __init__(self, *, has_groups: bool = True) -> None:
        """Set `has_groups` to False for checkpoints of the first release with level 3."""
        self._functions_level = LIMITS_LEVEL if has_groups else FUNCTIONS_LEVEL
        self._tables: Tables | None = None
        # Entries that are not in their index yet, because adding all at once is much faster.
        self._places: defaultdict[OrderedInts, list[int]] = defaultdict(list)
        self._kind = records.META
        self._digest: int | None = None
        self._meta: layout.Item | None = None

        self._take: dict[int, Callable[[Tables, Any], records.Record]] = {
            records.THEME: _theme,
            records.CONSUMER: _consumer,
            records.WINDOW: _window,
            records.ANSWERS: _answers,
            records.RECEIPT: _receipt,
            records.MESSAGE: _message,
            records.NAME: _name,
            records.GROUP: add_group,
            records.VALUE: _value,
            records.PARENT: _parent,
            records.LINK: _link,
            records.FUNCTION: _function,
            records.DECLARATION: _declaration,
            records.WORKER: _worker,
            records.PULSE: _pulse,
            records.DELETION: _deletion,
            records.TURN: _turn,
            records.INBOX: _inbox,
            records.START: _start,
            records.SUPERSEDED: _superseded,
            records.OLD_PACE: _old_pace,
            records.PACE: _pace,
            records.REINDEXING: _reindexing,
            records.BUNDLE: _bundle,
        }

    def feed(self, items: Iterable[layout.Item]) -> None:
        """Load the next items. After a `DamagedStateError`, the loader cannot be used again."""
        for are_sessions, consecutive in groupby(items, _is_session):
            if are_sessions:
                self.add(prepare(consecutive, self.bounds))
                continue
            if self._tables is not None and self._kind == records.SESSION:
                self._complete_indexes(self._tables)
            for item in consecutive:
                try:
                    self._feed(item)
                except MemoryError:
                    raise  # the item may be valid, but this node lacks memory
                except Exception as error:
                    # A damaged item can raise any exception.
                    raise damaged(*_kind_and_identity(item), error) from error

    @property
    def bounds(self) -> Bounds:
        """What `prepare` needs. Raises `DamagedStateError` unless sessions may come next."""
        tables = self._for_sessions()
        return Bounds(tables.now_ms, tables.last_session_id, tables.horizon)

    def add(self, prepared: Prepared) -> None:
        """Load the next sessions. Like `feed`, but for sessions that `prepare` has returned."""
        tables = self._for_sessions()
        self._kind = records.SESSION
        tables.change_tracker.known_digest += prepared.digest
        add_sessions(tables, prepared, self._places)

    def _complete_indexes(self, tables: Tables) -> None:
        """Sort what the sessions have added, because the records after them need the indexes."""
        for index, places in self._places.items():
            index.take_all(places)
        self._places.clear()
        complete_keys(tables)

    def _for_sessions(self) -> Tables:
        if self._tables is None or self._kind > records.SESSION:
            raise DamagedStateError("the sessions are out of order")
        return self._tables

    def finish(self) -> StateMachine:
        """Return the state after all items were fed. Raises `DamagedStateError`."""
        tables = self._tables
        if tables is None or self._digest is None or self._meta is None:
            raise DamagedStateError("the state is incomplete: the digest at its end is missing")

        # These checks involve several items, so they had to wait until all were loaded.
        for messages in tables.messages.values():
            messages.sort(key=_number)
            if len(set(map(_number, messages))) != len(messages):
                raise DamagedStateError(f"session {messages[0].session_id}: duplicate message")
        if tables.workers.keys() != tables.pulses.keys():
            raise DamagedStateError("a worker has no pulse")
        for theme_id, function in tables.functions.items():
            if function.find(function.deciding_hash) is None:
                raise DamagedStateError(f"function {theme_id}: its declaration is missing")
            tables.follow_declaration(theme_id)

        for theme in tables.themes.values():
            tables.plan_expiry(theme)
            if theme.groups.paces.size:  # a loaded pace does not know its group
                for name in theme.groups.by_name.keys():  # noqa: SIM118 - no dict
                    theme.groups.update(name)

        digest = (
            tables.change_tracker.digest() + layout.digest_of(self._meta)
        ) & layout.DIGEST_MASK
        if digest != self._digest:
            raise DamagedStateError(f"the digest of the state is {digest}, expected {self._digest}")
        return StateMachine(tables=tables)

    def _feed(self, item: layout.Item) -> None:
        kind, identity, fields = item[:3]
        if fields is None:
            raise ValueError("unexpected deletion")

        # Two kinds have an optional last field: the members in META, and the time of a message.
        length = len(fields)
        if kind in (records.META, records.MESSAGE) and length > len(layout.FIELDS[kind]):
            length -= 1
        require(kind in layout.FIELDS and length == len(layout.FIELDS[kind]), "unknown layout")
        require(kind >= self._kind and self._digest is None, "out of order")
        self._kind = kind

        if kind == records.META:
            require(self._tables is None, "duplicate")
            new_tables = _tables(fields)
            self._tables = new_tables
            if fields[0] == layout.FUNCTIONS_VERSION:
                new_tables.level = self._functions_level
            elif fields[0] == layout.DECLARATIONS_VERSION:
                new_tables.level = layout.level_with_declarations(new_tables.members)
            elif fields[0] == layout.RESULTS_VERSION:
                new_tables.level = layout.level_with_results(new_tables.members)
            elif fields[0] != layout.LAYOUT_VERSION:
                new_tables.level = layout.LEVEL_BY_VERSION[fields[0]]
            self._meta = item
            return

        tables = self._tables
        if tables is None:
            raise ValueError("META is not the first item")

        if kind == records.CHECK:
            digest, applied_index = fields
            require(applied_index == tables.applied_index, "the applied index differs from META")
            self._digest = checked_int(digest, layout.DIGEST_MASK)
            return

        record = self._take[kind](tables, fields)
        require(layout.identity_of(record) == identity, "the identity differs from the fields")
        tables.change_tracker.on_loaded(record, fields)


def _kind_and_identity(item: object) -> tuple[object, object]:
    return (item.kind, item.identity) if isinstance(item, layout.Item) else (None, None)


def _is_session(item: object) -> bool:
    return isinstance(item, layout.Item) and item.kind == records.SESSION


def _tables(fields: tuple[Any, ...]) -> Tables:
    version, applied_index, term, now_ms, horizon, *counters = fields[
        : len(layout.FIELDS[records.META])
    ]
    if version not in (layout.LAYOUT_VERSION, *layout.LEVEL_BY_VERSION):
        raise ValueError(f"layout version {version} is not supported")

    last_session_id, key_epoch, turn, limits = counters
    _check_settings(limits, LIMIT_RANGES)
    tables = Tables(replace(LIMITS, **dict(limits)))
    tables.applied_index = checked_int(applied_index, SEQUENCE_MAX)
    tables.term = checked_int(term, SEQUENCE_MAX)
    tables.now_ms = checked_int(now_ms, TIME_MAX_MS)

    horizon_ms, horizon_id = horizon
    checked_int(horizon_ms, tables.now_ms)
    tables.horizon = horizon_ms << records.ID_BITS | checked_int(horizon_id, records.ID_MASK)

    tables.last_session_id = checked_int(last_session_id, COUNTER_MAX)
    tables.key_epoch = checked_int(key_epoch, SEQUENCE_MAX)
    tables.turn = checked_int(turn, SEQUENCE_MAX)
    if len(fields) > len(layout.FIELDS[records.META]):
        tables.members = members_of(fields[-1])
    return tables


def _theme(tables: Tables, fields: tuple[Any, ...]) -> records.Theme:
    theme_id, policy, paused, served = fields
    require(theme_id not in tables.themes, "duplicate")
    theme = records.Theme(theme_id, 0)
    tables.themes[checked_int(theme_id, THEME_MAX)] = theme

    require(len(policy) in layout.POLICY_LENGTHS, "the policy has an unknown number of settings")
    settings = dict(zip(layout.EARLY_SETTINGS, policy, strict=False))
    later = policy[len(layout.EARLY_SETTINGS) :]  # see `layout.policy_fields`
    newest = later[3:]
    later = later[:3]
    if newest:
        settings.update(zip(layout.LATER_SETTINGS, newest, strict=False))
        require(bool(newest[-1]), "the policy has unnecessary settings")
    _check_settings(settings.items(), POLICY_RANGES)
    tables.set_policy(theme, Policy(**settings))

    if later:
        started_us, *defaults = later
        if not defaults:
            require(
                any(policy[len(layout.FIRST_SETTINGS) : -1]), "the policy has unnecessary settings"
            )
        elif defaults != [(), ()] or not newest:
            theme.defaults = _defaults(*defaults)
        theme.started_us = checked_int(started_us, _STARTED_MAX_US)
        tables.throttle(theme)

    flags = layout.OVERFLOWS if tables.level >= OVERFLOW_LEVEL else 0
    require(type(paused) in (bool, int) and 0 <= paused <= flags + 1, "paused is not a bool")
    theme.paused = bool(paused & 1)
    theme.overflows = paused >= layout.OVERFLOWS
    tables.index_overflow(theme)
    theme.served = checked_int(served, tables.turn)
    return theme


def _check_settings(settings: Iterable[tuple[str, Any]], ranges: dict[str, Range]) -> None:
    for name, value in settings:
        allowed = ranges[name]
        require(allowed.minimum <= checked_int(value, allowed.maximum), f"{name} is out of range")


def _defaults(settings: tuple[Any, ...], manual: tuple[Any, ...]) -> Defaults:
    _check_settings(settings, POLICY_RANGES)
    defaults = Defaults(
        tuple(sorted(dict(settings).items())), tuple(sorted(POLICY_RANGES.keys() & manual))
    )
    require(bool(settings) and defaults == (settings, manual), "the policy has invalid defaults")
    return defaults


def _consumer(tables: Tables, fields: tuple[Any, ...]) -> records.Consumer:
    consumer_id, seen_ms = fields
    require(type(consumer_id) is bytes, "the id is not bytes")
    require(consumer_id not in tables.consumers, "duplicate")
    consumer = records.Consumer(consumer_id, checked_int(seen_ms, tables.now_ms))
    tables.consumers[consumer_id] = consumer
    return consumer


def _window(tables: Tables, fields: tuple[Any, ...]) -> records.Window:
    proposer, incarnation, floor = fields
    require(type(proposer) is str, "the proposer is not a str")
    require(proposer not in tables.windows, "duplicate")
    window = records.Window(proposer, checked_int(incarnation, SEQUENCE_MAX))
    window.floor = floor if floor == -1 else checked_int(floor, SEQUENCE_MAX)
    tables.windows[proposer] = window
    return window


def _answers(tables: Tables, fields: tuple[Any, ...]) -> records.Answers:
    proposer, sequence, packed, packed_failure = fields
    window = tables.windows[proposer]
    require(sequence not in window.answers, "duplicate")
    require(
        window.floor < checked_int(sequence, SEQUENCE_MAX),
        "the sequence is below the floor of its window",
    )

    results = tuple(map(unpack_result, codec.decode(packed)))
    failure = unpack_result(packed_failure)
    if failure is not None and (results or not isinstance(failure, Failure)):
        raise ValueError("invalid failure")

    answers = records.Answers(proposer, sequence, results, failure)
    window.answers[sequence] = answers
    window.result_count += answers.weight
    return answers


def _receipt(tables: Tables, fields: tuple[Any, ...]) -> records.Receipt:
    key, fingerprint, expires_ms, packed_result, unused_id = fields
    require(
        type(key) is bytes and type(fingerprint) is bytes, "the key or fingerprint is not bytes"
    )
    require(key not in tables.receipts, "duplicate")
    require(unused_id not in tables.unused, "its session already has a receipt")
    checked_int(unused_id, tables.last_session_id)

    expires_ms = checked_int(expires_ms, DUE_MAX_MS)
    receipt = records.Receipt(key, fingerprint, expires_ms, unpack_result(packed_result), unused_id)
    tables.index(receipt)
    return receipt


def _message(tables: Tables, fields: tuple[Any, ...]) -> records.Message:
    session_id, number, name, data, *time = fields
    require(type(name) is str and type(data) is bytes, "invalid name or data")
    at_ms = checked_int(time[0], tables.now_ms) if time else records.NEVER
    message = records.Message(session_id, checked_int(number, COUNTER_MAX), name, data, at_ms)
    tables.keep_message(owner_of(tables, session_id), message)
    return message


def _name(tables: Tables, fields: tuple[Any, ...]) -> records.ThemeName:
    theme_id, name = fields
    require(theme_id not in tables.names, "duplicate")
    require(type(name) is str, "the name is not a str")
    theme_name = records.ThemeName(theme_id, name)
    tables.names[checked_int(theme_id, THEME_MAX)] = theme_name
    return theme_name


def _value(tables: Tables, fields: tuple[Any, ...]) -> records.Value:
    session_id, name, at_ms, data = fields
    require(type(name) is str and type(data) is bytes, "invalid name or data")
    require(name not in tables.values_of(session_id), "duplicate")
    value = records.Value(session_id, name, data, checked_int(at_ms, tables.now_ms))
    grow(tables, owner_of(tables, session_id), value.size_bytes)
    tables.attach(value)
    return value


def _parent(tables: Tables, fields: tuple[Any, ...]) -> records.Parent:
    session_id, generation = fields
    require(owner_of(tables, session_id).phase is not DONE, "its session is done")
    require(session_id not in tables.links.parents, "duplicate")
    parent = records.Parent(session_id, checked_int(generation, SEQUENCE_MAX))
    tables.attach(parent)
    return parent


def _link(tables: Tables, fields: tuple[Any, ...]) -> records.SessionLink:
    session_id, parent_id, generation, notify, is_own = fields
    require(tables.has_session(session_id), f"there is no session {session_id}")
    require(tables.links.get(session_id, parent_id) is None, "duplicate")
    link = records.SessionLink(
        checked_int(session_id, COUNTER_MAX),
        checked_int(parent_id, COUNTER_MAX),
        checked_int(generation, SEQUENCE_MAX),
        checked_int(notify, ON_VALUE),
        is_own=bool(checked_int(is_own, records.FOLLOWS)),
    )
    link.follows = is_own == records.FOLLOWS
    tables.attach(link)
    return link


def _function(tables: Tables, fields: tuple[Any, ...]) -> records.Function:
    theme_id, deciding_hash, removal = fields
    require(theme_id not in tables.functions, "duplicate")
    require(type(deciding_hash) is str, "the hash is not a str")
    function = records.Function(checked_int(theme_id, THEME_MAX), deciding_hash)
    if removal is not None:
        require(tuple(map(type, removal)) == (bool, int, bool, bytes), "invalid removal")
        function.removal = records.Removal(*removal)
    tables.keep_function(function)
    return function


def _declaration(tables: Tables, fields: tuple[Any, ...]) -> records.Declaration:
    theme_id, body_hash, number, first_ms, history, keep_ms, body = fields
    require(type(body) is bytes and body_hash == hash_of(body), "the hash differs from the body")
    require(tables.declaration(theme_id, body_hash) is None, "duplicate")
    declaration = records.Declaration(
        checked_int(theme_id, THEME_MAX),
        body_hash,
        checked_int(number, COUNTER_MAX),
        checked_int(first_ms, TIME_MAX_MS),
        checked_int(history, History.MINIMAL),
        checked_int(keep_ms, TIME_MAX_MS),
        body,
    )
    tables.keep_declaration(declaration)
    return declaration


def _worker(tables: Tables, fields: tuple[Any, ...]) -> records.Worker:
    require(tuple(map(type, fields)) == (bytes, str, str, str, int, int, tuple), "invalid fields")
    worker = records.Worker(*fields)
    require(worker.worker_id not in tables.workers, "duplicate")
    tables.keep_worker(worker)
    return worker


def _pulse(tables: Tables, fields: tuple[Any, ...]) -> records.Pulse:
    worker_id, active, seen_ms, expires_ms = fields
    require(worker_id in tables.workers, "its worker is missing")
    require(worker_id not in tables.pulses, "duplicate")
    pulse = records.Pulse(
        worker_id,
        checked_int(active, COUNTER_MAX),
        checked_int(seen_ms, tables.now_ms),
        checked_int(expires_ms, 2 * TIME_MAX_MS),
    )
    tables.keep_pulse(pulse)
    return pulse


def _deletion(tables: Tables, fields: tuple[Any, ...]) -> records.Deletion:
    session_id, only_details, log_index, expires_ms = fields
    deletion = records.Deletion(
        checked_int(session_id, COUNTER_MAX),
        checked_int(log_index, tables.applied_index),
        checked_int(expires_ms, 2 * TIME_MAX_MS),
        only_details=bool(checked_int(only_details, 1)),
    )
    require(tables.deletions.find(deletion) is None, "duplicate")
    tables.attach(deletion)
    tables.deletions.pack(deletion)
    return deletion


def _turn(tables: Tables, fields: tuple[Any, ...]) -> records.Turn:
    theme_id, name, at_ms, number = fields
    groups = tables.themes[theme_id].groups
    require(name in groups.by_name and name not in groups.turns, "duplicate, or without a group")
    turn = records.Turn(
        theme_id, name, checked_int(at_ms, tables.now_ms), checked_int(number, tables.turn)
    )
    tables.attach(turn)
    return turn


def _inbox(tables: Tables, fields: tuple[Any, ...]) -> records.Inbox:
    session_id, first_unseen, number, start = fields
    require(owner_of(tables, session_id).phase is not DONE, "its session is done")
    require(session_id not in tables.inboxes, "duplicate")
    require(start is None or type(start) is bytes, "the start is not bytes")
    checked_int(first_unseen, COUNTER_MAX)
    checked_int(number, COUNTER_MAX)

    if start is None:
        inbox = records.Inbox(session_id, first_unseen, timeout_at_ms=number)
    else:
        inbox = records.Inbox(session_id, first_unseen, number, start)
    tables.attach(inbox)
    return inbox


def _start(tables: Tables, fields: tuple[Any, ...]) -> records.Start:
    session_id, first_number, last_number, data = fields
    require(owner_of(tables, session_id).phase is not DONE, "its session is done")
    require(type(data) is bytes, "the data is not bytes")
    checked_int(first_number, checked_int(last_number, COUNTER_MAX))
    starts = tables.starts.get(session_id)
    require(starts is None or starts.of(first_number) is None, "duplicate")

    start = records.Start(session_id, first_number, last_number, data)
    tables.attach(start)
    return start


def _superseded(tables: Tables, fields: tuple[Any, ...]) -> records.Superseded:
    session_id, key = fields
    done = owner_of(tables, session_id)
    require(done.phase is DONE and done.key is None, "its session is open, or has a key")
    require(session_id not in tables.superseded.by_id, "duplicate")
    require(type(key) is bytes, "the key is not bytes")

    superseded = tables.as_superseded(done, key)
    tables.attach(superseded)
    return superseded


def _old_pace(tables: Tables, fields: tuple[Any, ...]) -> records.Pace:
    theme_id, name, started_us = fields
    theme = tables.themes[theme_id]
    require(tables.level < PAGING_LEVEL, "its level has ended")
    require(theme.policy.max_starts_per_minute_per_group > 0, "its theme has no rate per group")
    require(theme.groups.pace(name) is None, "duplicate")
    require(checked_int(started_us, _STARTED_MAX_US) > tables.now_ms * 1000, "it has expired")

    pace = tables.make_pace(theme, name, started_us)
    tables.attach(pace)
    return pace


def _pace(tables: Tables, fields: tuple[Any, ...]) -> records.Pace:
    theme_id, group_hash, *numbers = fields
    require(type(group_hash) is bytes and len(group_hash) == HASH_BYTES, "invalid hash")
    require(group_hash not in tables.themes[theme_id].groups.paces, "duplicate")
    started_us, per_minute, until_ms = [checked_int(number, _STARTED_MAX_US) for number in numbers]

    pace = records.Pace(theme_id, group_hash, started_us, per_minute, until_ms)
    tables.attach(pace)
    return pace


def _reindexing(tables: Tables, fields: tuple[Any, ...]) -> records.Reindexing:
    theme_id, steps_left, fills_line = fields
    require(tables.themes[theme_id].reindexing is None, "duplicate")
    checked_int(steps_left, COUNTER_MAX)

    reindexing = records.Reindexing(theme_id, steps_left, checked_int(fills_line, 1))
    tables.attach(reindexing)
    return reindexing


def _bundle(tables: Tables, fields: tuple[Any, ...]) -> records.Bundle:
    session_id, position, data = fields
    checked_int(session_id, tables.last_session_id)
    place = session_id << records.ID_BITS | checked_int(position, COUNTER_MAX)
    require(place not in tables.bundles.by_place, "duplicate")
    require(all(map(parked_messages.decode, parked_messages.unbundle(data))), "invalid messages")

    bundle = records.Bundle(session_id, position, data)
    tables.attach(bundle)
    return bundle
