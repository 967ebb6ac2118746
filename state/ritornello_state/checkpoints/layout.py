"""The format of records in checkpoints and in the digest.

An item consists of plain values, which can be stored in columns. `FIELDS` has the names of the
columns. Derived data is not stored. META has the version of the layout.
"""

from collections.abc import Callable
from hashlib import blake2b
from operator import attrgetter
from typing import Any, Final, NamedTuple

from ritornello_state import codec, records
from ritornello_state.levels import LEVEL_15, PAGING_LEVEL
from ritornello_state.members import Members
from ritornello_state.old_levels import (
    DECLARATIONS_LEVEL,
    DEFAULTS_LEVEL,
    FUNCTIONS_LEVEL,
    INBOXES_LEVEL,
    LINKS_LEVEL,
    MARKERS_LEVEL,
    OVERFLOW_LEVEL,
    RESULTS_LEVEL,
    SIGNED_LEVEL,
    TURNS_LEVEL,
    VERDICTS_LEVEL,
)
from ritornello_state.policy import POLICY_RANGES, Defaults, Policy, ranges_at
from ritornello_state.results import pack_result
from ritornello_state.transitions import READY, STORED

LAYOUT_VERSION: Final = 4
FUNCTIONS_VERSION: Final = 5  # adds messages, names of themes, and two phases
DEFAULTS_VERSION: Final = 6  # adds defaults of policies, and a cause
LINKS_VERSION: Final = 7  # adds links, values, times of messages, and `in_order`
DECLARATIONS_VERSION: Final = 8  # adds functions, workers, deletions and `history`
TURNS_VERSION: Final = 9  # adds turns, `take_turns` and `keep_parked_ms`
RESULTS_VERSION: Final = 10  # the same records, but results count as less
INBOXES_VERSION: Final = 11  # adds inboxes
STARTS_VERSION: Final = 12  # adds the starts of messages, and superseded results
OVERFLOW_VERSION: Final = 13  # adds `OVERFLOWS`
PARKING_VERSION: Final = 14  # adds the paces of groups; some results are parked messages
PAGING_VERSION: Final = 15  # adds bundles and reindexings, and a new form of paces
# The first level that writes each of the later versions.
LEVEL_BY_VERSION: Final = {
    FUNCTIONS_VERSION: FUNCTIONS_LEVEL,
    DEFAULTS_VERSION: DEFAULTS_LEVEL,
    LINKS_VERSION: LINKS_LEVEL,
    DECLARATIONS_VERSION: DECLARATIONS_LEVEL,
    TURNS_VERSION: TURNS_LEVEL,
    RESULTS_VERSION: RESULTS_LEVEL,
    INBOXES_VERSION: INBOXES_LEVEL,
    STARTS_VERSION: VERDICTS_LEVEL,
    OVERFLOW_VERSION: OVERFLOW_LEVEL,
    PARKING_VERSION: LEVEL_15,
    PAGING_VERSION: PAGING_LEVEL,
}

# A theme's field `paused` is a bool, or the sum of that bool and this flag.
OVERFLOWS: Final = 2

# The columns of a stored policy. Unused ones at the end are left out, so that older releases
# write the same bytes.
FIRST_SETTINGS: Final = tuple(ranges_at(1))
EARLY_SETTINGS: Final = tuple(ranges_at(DEFAULTS_LEVEL))  # they include the first ones
LATER_SETTINGS: Final = tuple([name for name in POLICY_RANGES if name not in EARLY_SETTINGS])
POLICY_COLUMNS: Final = (*EARLY_SETTINGS, "started_us", "defaults", "manual", *LATER_SETTINGS)
POLICY_LENGTHS: Final = (
    len(FIRST_SETTINGS),
    *[POLICY_COLUMNS.index(last) + 1 for last in ("started_us", "manual", *LATER_SETTINGS)],
)

# An int of 60 bits has two digits in CPython, and needs 32 bytes.
DIGEST_MASK: Final = 2**60 - 1

FIELDS: Final[dict[int, tuple[str, ...]]] = {
    records.META: (
        "version",
        "applied_index",
        "term",
        "now_ms",
        "horizon",
        "last_session_id",
        "key_epoch",
        "turn",
        "limits",
    ),
    records.THEME: ("theme_id", "policy", "paused", "served"),
    records.CONSUMER: ("consumer_id", "seen_ms"),
    records.WINDOW: ("proposer", "incarnation", "floor"),
    records.ANSWERS: ("proposer", "sequence", "results", "failure"),
    records.RECEIPT: ("key", "fingerprint", "expires_ms", "result", "unused_id"),
    records.SESSION: (
        "session_id",
        "theme_id",
        "key",
        "phase",
        "priority",
        "epoch",
        "revision",
        "attempts",
        "created_ms",
        "updated_ms",
        "due_ms",
        "touched_ms",
        "lease_ms",
        "progress_ms",
        "consumer_id",
        "trace",
        "history",
        "chunk_count",
    ),
    records.MESSAGE: ("session_id", "number", "name", "data"),  # `at_ms` follows, if it is known
    records.NAME: ("theme_id", "name"),
    records.GROUP: ("session_id", "name"),
    records.VALUE: ("session_id", "name", "at_ms", "data"),
    records.PARENT: ("session_id", "generation"),
    records.LINK: ("session_id", "parent_id", "generation", "notify", "is_own"),
    records.FUNCTION: ("theme_id", "deciding_hash", "removal"),
    records.DECLARATION: (
        "theme_id",
        "body_hash",
        "number",
        "first_ms",
        "history",
        "keep_ms",
        "body",
    ),
    records.WORKER: ("worker_id", "name", "host", "version", "slots", "started_ms", "declared"),
    records.PULSE: ("worker_id", "active", "seen_ms", "expires_ms"),
    records.DELETION: ("session_id", "only_details", "log_index", "expires_ms"),
    records.TURN: ("theme_id", "name", "at_ms", "number"),
    records.INBOX: ("session_id", "first_unseen", "start_number", "start"),
    records.START: ("session_id", "first_number", "last_number", "data"),
    records.SUPERSEDED: ("session_id", "key"),
    records.OLD_PACE: ("theme_id", "name", "started_us"),
    records.PACE: ("theme_id", "group_hash", "started_us", "per_minute", "throttled_until_ms"),
    records.REINDEXING: ("theme_id", "steps_left", "fills_line"),
    records.BUNDLE: ("session_id", "position", "data"),
    records.CHECK: ("digest", "applied_index"),
}

# The first fields of a record identify it among those of its kind: one field, or two.
_PAIRS: Final = (
    records.ANSWERS,
    records.MESSAGE,
    records.VALUE,
    records.LINK,
    records.DECLARATION,
    records.DELETION,
    records.TURN,
    records.START,
    records.OLD_PACE,
    records.PACE,
    records.BUNDLE,
)
KEYS: Final = {kind: names[: 2 if kind in _PAIRS else 1] for kind, names in FIELDS.items()}
Identity = int | bytes | str | tuple[str, int] | tuple[int, int | str | bytes]

# Without the annotation, compiled code would expect a tuple from each getter.
_IDENTITY_OF: Final[dict[int, Callable[[records.Record], Any]]] = {
    kind: attrgetter(*names) for kind, names in KEYS.items()
}
# For records whose fields are their attributes with the same names, unchanged.
_FIELDS_OF: Final[dict[int, Callable[[records.Record], tuple[Any, ...]]]] = {
    kind: attrgetter(*names) for kind, names in FIELDS.items()
}

_ITEM_BYTES: Final = 200
_DECLARED_BYTES: Final = 32  # the size of each function in a worker's item

# Up to this size, hashing all chunks of a session again is cheaper than storing their hash.
_REHASH_MAX_BYTES: Final = 4096


class Item(NamedTuple):
    """A record to write or, if `fields` is None, to delete.

    `chunks` replace all stored chunks of a session from `first_chunk` on. Earlier ones stay.
    """

    kind: int
    identity: Identity
    fields: tuple[Any, ...] | None
    first_chunk: int = 0
    chunks: tuple[bytes, ...] = ()


def version_at(level: int) -> int:
    """The version of the layout for a state with the rules of this level."""
    reached = [version for version, first in LEVEL_BY_VERSION.items() if first <= level]
    return max(reached, default=LAYOUT_VERSION)


def level_with_declarations(members: Members | None) -> int:
    """The level of a state with `DECLARATIONS_VERSION`. Two levels share it: the members decide."""
    has_risen = members is not None and members.level >= MARKERS_LEVEL
    return MARKERS_LEVEL if has_risen else DECLARATIONS_LEVEL


def level_with_results(members: Members | None) -> int:
    """The level of a state with `RESULTS_VERSION`. Two levels share it: the members decide."""
    has_risen = members is not None and members.level >= SIGNED_LEVEL
    return SIGNED_LEVEL if has_risen else RESULTS_LEVEL


def identity_of(record: records.Record) -> Identity:
    """The values of a record's `KEYS`."""
    identity: Identity = _IDENTITY_OF[record.kind](record)
    return identity


def item(record: records.Record, fields: tuple[Any, ...], first_chunk: int) -> Item:
    """The item that writes a record. `fields` is what `fields_of` returns for the record."""
    if isinstance(record, records.Session):
        chunks = tuple(record.chunks[first_chunk:] if first_chunk else record.chunks)
        return Item(records.SESSION, record.session_id, fields, first_chunk, chunks)
    return Item(record.kind, identity_of(record), fields, 0, ())


def item_bytes(entry: Item) -> int:
    """The approximate size of an item."""
    kind, _, fields, _, chunks = entry
    size_bytes = _ITEM_BYTES
    for chunk in chunks:
        size_bytes += len(chunk)

    if kind in (records.ANSWERS, records.BUNDLE) and fields is not None:
        size_bytes += len(fields[2])
    elif kind in (records.MESSAGE, records.VALUE, records.INBOX, records.START) and fields:
        size_bytes += len(fields[3] or b"")
    elif kind in (records.DECLARATION, records.WORKER) and fields is not None:
        size_bytes += len(fields[-1]) * (1 if kind == records.DECLARATION else _DECLARED_BYTES)
    return size_bytes


def fields_of(record: records.Record) -> tuple[Any, ...]:
    """The fields of a record in the order of `FIELDS`."""
    if isinstance(record, records.Session):  # the most frequent; `match` is slower
        return _session_fields(record)

    match record:
        case records.Theme():
            policy = policy_fields(record.policy, record.started_us, record.defaults)
            paused: object = record.paused  # compiled code would turn a bool into an int
            if record.overflows:
                paused = OVERFLOWS + record.paused
            return (record.theme_id, policy, paused, record.served)
        case records.Answers():
            results = codec.encode_value(tuple(map(pack_result, record.results)))
            return (record.proposer, record.sequence, results, pack_result(record.failure))
        case records.Receipt():
            result = pack_result(record.result)
            fields = (record.key, record.fingerprint, record.expires_ms, result)
            return (*fields, record.unused_id)
        case records.Message():
            untimed = (record.session_id, record.number, record.name, record.data)
            return untimed if record.at_ms == records.NEVER else (*untimed, record.at_ms)
        case records.Inbox() if record.start is None:
            # Without a start, the column `start_number` has the timeout.
            return (record.session_id, record.first_unseen, record.timeout_at_ms, None)
        case records.SessionLink():
            ids = (record.session_id, record.parent_id)
            kinship = records.FOLLOWS if record.follows else int(record.is_own)
            return (*ids, record.generation, record.notify, kinship)
        case records.Deletion():
            only_details = int(record.only_details)
            return (record.session_id, only_details, record.log_index, record.expires_ms)
        case records.Worker():
            texts = (record.name, record.host, record.release)
            return (record.worker_id, *texts, record.slots, record.started_ms, record.declared)
        case records.Function():
            removal = None if record.removal is None else tuple(record.removal)
            return (record.theme_id, record.deciding_hash, removal)
        case _:
            return _FIELDS_OF[record.kind](record)


def policy_fields(
    policy: Policy, started_us: int = 0, defaults: Defaults | None = None
) -> tuple[Any, ...]:
    """The stored form of a policy. Later additions are left out if they are not used."""
    values = tuple([getattr(policy, name) for name in EARLY_SETTINGS])
    later = [getattr(policy, name) for name in LATER_SETTINGS]
    while later and not later[-1]:
        later.pop()

    if later or defaults is not None:
        settings, manual = defaults or Defaults((), ())
        return (*values, started_us, settings, manual, *later)

    older_count = len(FIRST_SETTINGS)
    return (*values, started_us) if any(values[older_count:]) else values[:older_count]


_new_hash: Final = blake2b(digest_size=8).copy  # faster than calling blake2b each time
_STORED: Final = int(STORED)
_int_of: Final = int.from_bytes


def _session_fields(session: records.Session) -> tuple[Any, ...]:
    return (
        session.session_id,
        session.theme.theme_id,
        session.key,
        # READY is derived from `due_ms` and the horizon.
        _STORED if session.phase is READY else int(session.phase),
        session.priority,
        session.epoch,
        session.revision,
        session.attempts,
        session.created_ms,
        session.updated_ms,
        session.place >> records.ID_BITS,  # `due_ms`
        session.touched_ms,
        session.lease_ms,
        session.progress_ms,
        None if session.consumer is None else session.consumer.consumer_id,
        session.trace,
        tuple(map(tuple, session.history)) if session.history else (),
        len(session.chunks),
    )


def digest_of(meta: Item) -> int:
    """The digest of META, without the applied index."""
    version, _, *values = meta.fields or ()
    return _hash(codec.encode_value((records.META, version, *values)))


def digest_of_fields(kind: int, fields: tuple[Any, ...]) -> int:
    """The digest of a record without chunks."""
    return _hash(codec.encode_value((kind, fields)))


def digest(record: records.Record, fields: tuple[Any, ...]) -> int:
    """The digest of a record. `fields` is what `fields_of` returns for the record.

    For large sessions, hashes only the chunks that are new.
    """
    if not isinstance(record, records.Session):
        return digest_of_fields(record.kind, fields)
    data_digest = record.data_digest
    digested = record.digested_chunks
    new_chunks = record.chunks[digested:] if digested else record.chunks
    for chunk in new_chunks:
        data_digest = _hash(data_digest.to_bytes(8, "big") + chunk)

    if record.size_bytes > _REHASH_MAX_BYTES:
        record.data_digest = data_digest
        record.digested_chunks = len(record.chunks)
    return _hash(codec.encode_value((records.SESSION, fields, data_digest)))


def digest_of_session(fields: tuple[Any, ...], chunks: tuple[bytes, ...]) -> int:
    """The same as `digest`, from a session's item."""
    data_digest = 0
    for chunk in chunks:
        data_digest = _hash(data_digest.to_bytes(8, "big") + chunk)
    return _hash(codec.encode_value((records.SESSION, fields, data_digest)))


def _hash(data: bytes) -> int:
    hasher = _new_hash()
    hasher.update(data)
    return _int_of(hasher.digest(), "big") & DIGEST_MASK or 1  # 0 means "no digest yet"
