"""Loads a state from the items of a checkpoint, which may be damaged.

The items must have the order of a capture: META, then the records by kind, then CHECK. Each item is
checked by itself and against earlier items. At the end, the digest of the loaded state must be the
one in CHECK. Any problem raises `DamagedStateError` with the name of the item.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from operator import attrgetter
from typing import Any

from ritornello_state import codec, layout
from ritornello_state.errors import DamagedStateError, Failure
from ritornello_state.layout import (
    DEFAULTS_VERSION,
    FIELDS,
    FUNCTIONS_VERSION,
    LAYOUT_VERSION,
    Item,
    digest_of_session,
)
from ritornello_state.limits import (
    CHUNK_OVERHEAD_BYTES,
    COUNTER_MAX,
    HISTORY_OVERHEAD_BYTES,
    LIMIT_RANGES,
    LIMITS,
    NAME_CHARS_MAX,
    PRIORITY_MAX,
    SEQUENCE_MAX,
    SESSION_OVERHEAD_BYTES,
    THEME_MAX,
    TIME_MAX_MS,
    TRACE_BYTES_MAX,
)
from ritornello_state.machine import StateMachine
from ritornello_state.members import DEFAULTS_LEVEL, FUNCTIONS_LEVEL, LIMITS_LEVEL, members_of
from ritornello_state.operations import Cause
from ritornello_state.ordered import OrderedInts
from ritornello_state.packing import PACKED_MAX_BYTES, pack_item, session_of
from ritornello_state.policy import OLDER_RANGES, POLICY_RANGES, Defaults, Policy
from ritornello_state.records import (
    ANSWERS,
    CHECK,
    CONSUMER,
    GROUP,
    ID_BITS,
    ID_MASK,
    MESSAGE,
    META,
    NAME,
    PRIORITY_SHIFT,
    RECEIPT,
    SESSION,
    THEME,
    WINDOW,
    Answers,
    Consumer,
    Message,
    Receipt,
    Record,
    Session,
    SessionGroup,
    Theme,
    ThemeName,
    Window,
)
from ritornello_state.results import unpack_result
from ritornello_state.tables import Tables
from ritornello_state.transitions import ACTIVE, DONE, PARKED, READY, STORED, WAITING

_number = attrgetter("number")
_DUE_MAX_MS = 2 * TIME_MAX_MS
_STORED_PHASES = {int(phase): phase for phase in (STORED, ACTIVE, PARKED, DONE, WAITING)}
_POLICY_LENGTHS = (len(OLDER_RANGES), len(POLICY_RANGES) + 1, len(POLICY_RANGES) + 3)
_STARTED_MAX_US = 2 * TIME_MAX_MS * 1000
_LEASE_MAX_MS = POLICY_RANGES["lease_ms"].maximum
_PROGRESS_MAX_MS = POLICY_RANGES["progress_ms"].maximum
_CAUSES = frozenset(map(int, Cause))

# Entries that are not in their index yet. Adding many at once is faster, but sorting them stops all
# threads.
_Places = defaultdict[OrderedInts, list[int]]
_PLACES_MAX = 16_384


def load(items: Iterable[Item]) -> StateMachine:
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
        self._sessions: Tables | None = None  # `_tables`, but only while sessions are loaded
        self._places: _Places = defaultdict(list)
        self._place_count = 0
        self._kind = META
        self._digest: int | None = None
        self._meta: Item | None = None
        self._take: dict[int, Callable[[Tables, Any], Record]] = {
            THEME: _theme,
            CONSUMER: _consumer,
            WINDOW: _window,
            ANSWERS: _answers,
            RECEIPT: _receipt,
            MESSAGE: _message,
            NAME: _name,
            GROUP: _group,
        }

    def feed(self, items: Iterable[Item]) -> None:
        """Load the next items. After a `DamagedStateError`, the loader cannot be used again."""
        places, tables = self._places, self._sessions
        for item in items:
            try:
                if tables is not None and item.kind == SESSION:
                    # The common case first: most items are sessions.
                    _session(tables, item, places)
                    self._place_count += 1
                else:
                    self._feed(item)
                    tables = self._sessions
            except MemoryError:
                raise  # the item may be valid, but this node lacks memory
            except Exception as error:
                # A damaged item can raise any exception.
                raise DamagedStateError(f"{_describe(item)}: {error}") from error
        if self._place_count >= _PLACES_MAX:
            self._enter()

    def finish(self) -> StateMachine:
        """Return the state after all items were fed. Raises `DamagedStateError`."""
        tables = self._tables
        if tables is None or self._digest is None or self._meta is None:
            raise DamagedStateError("the state is incomplete: the digest at its end is missing")
        for messages in tables.messages.values():
            messages.sort(key=_number)
            if len(set(map(_number, messages))) != len(messages):
                raise DamagedStateError(f"session {messages[0].session_id}: duplicate message")
        digest = (tables.ledger.digest() + layout.digest_of(self._meta)) & layout.DIGEST_MASK
        if digest != self._digest:
            raise DamagedStateError(f"the digest of the state is {digest}, expected {self._digest}")
        return StateMachine(tables=tables)

    def _enter(self) -> None:
        """Add the collected places to their indexes."""
        for index, places in self._places.items():
            index.update(places)
        self._places.clear()
        self._place_count = 0

    def _feed(self, item: Item) -> None:
        kind, identity, fields, *_ = item
        if fields is None:
            raise ValueError("unexpected deletion")
        length = len(fields) - (kind == META and len(fields) > len(FIELDS[META]))  # with members
        _require(kind in FIELDS and length == len(FIELDS[kind]), "unknown layout")
        _require(kind >= self._kind and self._digest is None, "out of order")
        self._kind = kind
        if kind == META:
            _require(self._tables is None, "duplicate")
            self._tables = found = _tables(fields)
            if fields[0] == FUNCTIONS_VERSION:
                found.level = self._functions_level
            elif fields[0] == DEFAULTS_VERSION:
                found.level = DEFAULTS_LEVEL
            self._meta = item
            return
        tables = self._tables
        if tables is None:
            raise ValueError("META is not the first item")
        if kind == SESSION:
            _session(tables, item, self._places)
            self._sessions = tables
            return
        self._sessions = None
        if self._places:
            self._enter()
        if kind == CHECK:
            digest, applied_index = fields
            _require(applied_index == tables.applied_index, "the applied index differs from META")
            self._digest = _int(digest, layout.DIGEST_MASK)
            return
        record = self._take[kind](tables, fields)
        _require(record.identity == identity, "the identity differs from the fields")
        tables.ledger.loaded(record, fields)


def _tables(fields: tuple[Any, ...]) -> Tables:
    version, applied_index, term, now_ms, horizon, *counters = fields[: len(FIELDS[META])]
    if version not in (LAYOUT_VERSION, FUNCTIONS_VERSION, DEFAULTS_VERSION):
        raise ValueError(f"layout version {version} is not supported")
    last_session_id, key_epoch, turn, limits = counters
    settings = {}
    for name, value in limits:
        one = LIMIT_RANGES[name]
        _require(one.minimum <= _int(value, one.maximum), f"limit {name} is out of range")
        settings[name] = value
    tables = Tables(replace(LIMITS, **settings))
    tables.applied_index = _int(applied_index, SEQUENCE_MAX)
    tables.term = _int(term, SEQUENCE_MAX)
    tables.now_ms = _int(now_ms, TIME_MAX_MS)
    horizon_ms, horizon_id = horizon
    tables.horizon = _int(horizon_ms, tables.now_ms) << ID_BITS | _int(horizon_id, ID_MASK)
    tables.last_session_id = _int(last_session_id, COUNTER_MAX)
    tables.key_epoch = _int(key_epoch, SEQUENCE_MAX)
    tables.turn = _int(turn, SEQUENCE_MAX)
    if len(fields) > len(FIELDS[META]):
        tables.members = members_of(fields[-1])
    return tables


def _theme(tables: Tables, fields: tuple[Any, ...]) -> Theme:
    theme_id, policy, paused, served = fields
    _require(theme_id not in tables.themes, "duplicate")
    theme = tables.themes[_int(theme_id, THEME_MAX)] = Theme(theme_id, 0)
    _require(len(policy) in _POLICY_LENGTHS, "the policy has an unknown number of settings")
    settings = dict(zip(POLICY_RANGES, policy, strict=False))
    _check_settings(settings.items())
    tables.set_policy(theme, Policy(**settings))
    if len(policy) > len(POLICY_RANGES):
        started_us, *defaults = policy[len(POLICY_RANGES) :]
        if defaults:
            theme.defaults = _defaults(*defaults)
        else:
            _require(any(policy[len(OLDER_RANGES) : -1]), "the policy has unnecessary settings")
        theme.started_us = _int(started_us, _STARTED_MAX_US)
        tables.throttle(theme)
    _require(type(paused) in (bool, int) and paused in {0, 1}, "paused is not a bool")
    theme.paused = bool(paused)
    theme.served = _int(served, tables.turn)
    return theme


def _check_settings(settings: Iterable[tuple[str, Any]]) -> None:
    for name, value in settings:
        one = POLICY_RANGES[name]
        _require(one.minimum <= _int(value, one.maximum), f"{name} is out of range")


def _defaults(settings: tuple[Any, ...], manual: tuple[Any, ...]) -> Defaults:
    _check_settings(settings)
    found = Defaults(
        tuple(sorted(dict(settings).items())), tuple(sorted(POLICY_RANGES.keys() & manual))
    )
    _require(bool(settings) and found == (settings, manual), "the policy has invalid defaults")
    return found


def _consumer(tables: Tables, fields: tuple[Any, ...]) -> Consumer:
    consumer_id, seen_ms = fields
    _require(type(consumer_id) is bytes, "the id is not bytes")
    _require(consumer_id not in tables.consumers, "duplicate")
    consumer = Consumer(consumer_id, _int(seen_ms, tables.now_ms))
    tables.consumers[consumer_id] = consumer
    return consumer


def _window(tables: Tables, fields: tuple[Any, ...]) -> Window:
    proposer, incarnation, floor = fields
    _require(type(proposer) is str, "the proposer is not a str")
    _require(proposer not in tables.windows, "duplicate")
    window = Window(proposer, _int(incarnation, SEQUENCE_MAX))
    window.floor = floor if floor == -1 else _int(floor, SEQUENCE_MAX)
    tables.windows[proposer] = window
    return window


def _answers(tables: Tables, fields: tuple[Any, ...]) -> Answers:
    proposer, sequence, packed, packed_failure = fields
    window = tables.windows[proposer]
    _require(sequence not in window.answers, "duplicate")
    _require(
        window.floor < _int(sequence, SEQUENCE_MAX), "the sequence is below the floor of its window"
    )
    results = tuple(map(unpack_result, codec.decode(packed)))
    failure = unpack_result(packed_failure)
    if failure is not None and (results or not isinstance(failure, Failure)):
        raise ValueError("invalid failure")
    answers = window.answers[sequence] = Answers(proposer, sequence, results, failure)
    window.result_count += answers.weight
    return answers


def _receipt(tables: Tables, fields: tuple[Any, ...]) -> Receipt:
    key, fingerprint, expires_ms, result, unused_id = fields
    _require(
        type(key) is bytes and type(fingerprint) is bytes, "the key or fingerprint is not bytes"
    )
    _require(key not in tables.receipts, "duplicate")
    _require(unused_id not in tables.unused, "its session already has a receipt")
    _int(unused_id, tables.last_session_id)
    expires_ms = _int(expires_ms, _DUE_MAX_MS)
    receipt = Receipt(key, fingerprint, expires_ms, unpack_result(result), unused_id)
    tables.receipts.put(key, receipt)
    tables.index(receipt)
    return receipt


def _message(tables: Tables, fields: tuple[Any, ...]) -> Message:
    session_id, number, name, data = fields
    _require(type(name) is str and type(data) is bytes, "invalid name or data")
    message = Message(session_id, _int(number, COUNTER_MAX), name, data)
    tables.keep_message(_owner(tables, session_id), message)
    return message


def _name(tables: Tables, fields: tuple[Any, ...]) -> ThemeName:
    theme_id, name = fields
    _require(theme_id not in tables.names, "duplicate")
    _require(type(name) is str, "the name is not a str")
    given = tables.names[_int(theme_id, THEME_MAX)] = ThemeName(theme_id, name)
    return given


def _group(tables: Tables, fields: tuple[Any, ...]) -> SessionGroup:
    session_id, name = fields
    session = _owner(tables, session_id)
    _require(session_id not in session.theme.grouped, "duplicate")
    _require(type(name) is str and 0 < len(name) <= NAME_CHARS_MAX, "invalid name")
    tables.leave(session)
    group = tables.add_group(session, name)
    tables.enter(session)
    tables.resize(session, group.size_bytes)
    return group


def _owner(tables: Tables, session_id: int) -> Session:
    """The session of a message or group. It stays packed, unless messages make it too large."""
    session = tables.session(session_id)
    if session is None:
        raise ValueError(f"there is no session {session_id}")
    return tables.open_session(session_id) if session.size_bytes > PACKED_MAX_BYTES else session


def _session(tables: Tables, item: Item, places: _Places) -> None:
    """Check a session, and add it to the tables. It is packed if that is possible.

    A state can have millions of sessions, so this function avoids function calls, which are slow.
    """
    _, identity, fields, first_chunk, chunks = item
    if fields is None:
        raise ValueError("unexpected deletion")
    (
        session_id,
        theme_id,
        key,
        phase,
        priority,
        epoch,
        revision,
        attempts,
        created_ms,
        updated_ms,
        due_ms,
        touched_ms,
        lease_ms,
        progress_ms,
        consumer_id,
        trace,
        history,
        chunk_count,
    ) = fields
    now_ms = tables.now_ms
    if not (
        type(session_id) is type(phase) is type(priority) is type(epoch) is type(revision) is int
        and type(attempts) is type(created_ms) is type(updated_ms) is type(due_ms) is int
        and type(touched_ms) is type(lease_ms) is type(progress_ms) is int
        and 0 < session_id <= tables.last_session_id
        and 0 <= priority <= PRIORITY_MAX
        and 0 <= attempts <= epoch <= SEQUENCE_MAX
        and 0 <= revision <= SEQUENCE_MAX
        and 0 <= created_ms <= now_ms
        and 0 <= updated_ms <= now_ms
        and 0 <= due_ms <= _DUE_MAX_MS
        and 0 <= touched_ms <= now_ms
        and 0 <= lease_ms <= _LEASE_MAX_MS
        and 0 <= progress_ms <= _PROGRESS_MAX_MS
    ):
        raise ValueError(_explain_range(tables, fields))
    if session_id != identity:
        raise ValueError("the identity differs from the fields")
    theme = tables.themes[theme_id]
    size_bytes = SESSION_OVERHEAD_BYTES + CHUNK_OVERHEAD_BYTES * len(chunks)
    if key is not None:
        if type(key) is not bytes or not key:
            raise ValueError("the key is empty or not bytes")
        if not theme.keys.put(key, session_id):
            raise ValueError("another session has the same key")
        size_bytes += len(key)
    if type(trace) is not bytes or len(trace) > TRACE_BYTES_MAX:
        raise ValueError("invalid trace")
    size_bytes += len(trace)
    if first_chunk != 0 or len(chunks) != chunk_count:
        raise ValueError("a chunk is missing")
    for chunk in chunks:
        if type(chunk) is not bytes:
            raise ValueError("a chunk is not bytes")
        size_bytes += len(chunk)
    if history != ():
        size_bytes += sum([_history_bytes(now_ms, entry) for entry in history])
    phase = _STORED_PHASES[phase]
    if phase is ACTIVE:
        _require(lease_ms > 0, "active without a lease")
        _require(epoch > 0, "active without an epoch")
    elif lease_ms or progress_ms or consumer_id is not None:
        raise ValueError("has a lease or consumer, but is not active")
    place = due_ms << ID_BITS | session_id
    if phase is DONE and place <= tables.horizon:
        raise ValueError("done, but its result has expired")
    digest = digest_of_session(fields, chunks)
    tables.ledger.known_digest += digest
    tables.size_bytes += size_bytes
    theme.size_bytes += size_bytes
    if phase is ACTIVE or size_bytes > PACKED_MAX_BYTES:
        _require(not tables.has_session(session_id), "duplicate")
        session = tables.unpacked[session_id] = session_of(fields, chunks, digest, tables.themes)
        if consumer_id is not None:
            session.consumer = tables.consumers[consumer_id]
        theme.roll.add(session_id)
        tables.enter(session)
        return
    packed = pack_item(fields, chunks, digest)
    if session_id in tables.unpacked or not tables.packed.put(session_id, packed):
        raise ValueError("duplicate")
    theme.roll.add(session_id)
    # The same as `Tables.enter`, without an object.
    if phase is not PARKED:
        if place > tables.horizon:
            places[tables.sleeping].append(place)
        else:
            phase = READY
            places[theme.ready].append(priority << PRIORITY_SHIFT | place)
            tables.awake.add(theme)
    theme.counts[phase] += 1


def _history_bytes(now_ms: int, entry: tuple[Any, ...]) -> int:
    """Check an entry of a history, and return its size."""
    cause, reason, times, first_ms, last_ms = entry
    if not (
        type(cause) is type(times) is type(first_ms) is type(last_ms) is int
        and type(reason) is str
        and cause in _CAUSES
        and 0 <= times <= SEQUENCE_MAX
        and 0 <= first_ms <= last_ms <= now_ms
    ):
        raise ValueError(f"invalid entry in the history: {str(entry)[:128]}")
    return HISTORY_OVERHEAD_BYTES + len(reason)


def _explain_range(tables: Tables, fields: tuple[Any, ...]) -> str:
    """Explain which number of a session is out of range."""
    named = dict(zip(FIELDS[SESSION], fields, strict=True))
    maxima = {
        "session_id": tables.last_session_id,
        "phase": max(_STORED_PHASES),
        "priority": PRIORITY_MAX,
        "epoch": SEQUENCE_MAX,
        "revision": SEQUENCE_MAX,
        "attempts": named["epoch"],
        "created_ms": tables.now_ms,
        "updated_ms": tables.now_ms,
        "due_ms": _DUE_MAX_MS,
        "touched_ms": tables.now_ms,
        "lease_ms": _LEASE_MAX_MS,
        "progress_ms": _PROGRESS_MAX_MS,
    }
    for name, maximum in maxima.items():
        _int(named[name], maximum)
    return "the id is 0"


def _int(value: Any, maximum: int) -> int:  # noqa: ANN401 - any value, to be checked
    if type(value) is not int or not 0 <= value <= maximum:
        raise ValueError(f"{str(value)[:64]} is not an int between 0 and {maximum}")
    return value


def _require(holds: bool, problem: str) -> None:  # noqa: FBT001
    if not holds:
        raise ValueError(problem)


def _describe(item: Any) -> str:  # noqa: ANN401
    kind, name = (item.kind, item.identity) if isinstance(item, Item) else (None, None)
    names = (
        *("META", "theme", "consumer", "window", "answers", "receipt", "session", "message"),
        *("name", "group", "CHECK"),
    )
    word = names[kind] if isinstance(kind, int) and 0 <= kind < len(names) else "item"
    try:
        return f"{word} {str(name)[:64]}"
    except ValueError:  # Python refuses to print very long ints
        return word
