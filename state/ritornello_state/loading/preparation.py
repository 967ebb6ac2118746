"""Checks, hashes and packs the sessions of a checkpoint, for `loader`.

This is most of the work of loading a large state. It needs no tables, and its result can be
pickled. So several processes can share it.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from ritornello_state.checkpoints.layout import FIELDS, digest_of_session
from ritornello_state.limits import (
    CHUNK_OVERHEAD_BYTES,
    HISTORY_OVERHEAD_BYTES,
    PRIORITY_MAX,
    SEQUENCE_MAX,
    SESSION_OVERHEAD_BYTES,
    THEME_MAX,
    TIME_MAX_MS,
    TRACE_BYTES_MAX,
)
from ritornello_state.loading.corruption import checked_int, damaged, require
from ritornello_state.operations import Cause
from ritornello_state.packing import PACKED_MAX_BYTES, pack_item
from ritornello_state.policy import POLICY_RANGES
from ritornello_state.records import ID_BITS, PRIORITY_SHIFT, SCHEDULE_KEY, SESSION
from ritornello_state.size_accounting import SizeDiscounts
from ritornello_state.transitions import ACTIVE, DONE, PARKED, READY, STORED, WAITING, Phase

DUE_MAX_MS: Final = 2 * TIME_MAX_MS

_STORED_PHASES: Final = {int(phase): phase for phase in (STORED, ACTIVE, PARKED, DONE, WAITING)}
_LEASE_MAX_MS: Final = POLICY_RANGES["lease_ms"].maximum
_PROGRESS_MAX_MS: Final = POLICY_RANGES["progress_ms"].maximum
_CAUSES: Final = frozenset(map(int, Cause))


class Bounds(NamedTuple):
    """The fields of the state that its sessions must agree with."""

    now_ms: int
    last_session_id: int
    horizon: int


class Packed(NamedTuple):
    """Packed sessions of one theme. The first four lists have an entry for each session."""

    ids: list[int]
    keys: list[bytes | None]
    sizes: list[int]
    are_done: list[bool]
    ready: list[int]  # entries for `Theme.ready`
    parked: list[int]  # entries for `Theme.parked`
    counts: list[int]  # by phase
    discounts: SizeDiscounts


class Prepared(NamedTuple):
    """Valid sessions, which `Loader.add` takes."""

    packed: dict[int, Packed]  # by theme
    ids: list[int]  # the ids of the packed sessions of all themes
    sessions: list[bytes]  # the packed form for each of `ids`
    # The entries of the packed sessions for `Tables.due_index`.
    open_places: list[int]
    result_places: list[int]
    history_sizes: list[int]  # of the open sessions that have a history
    # Fields, chunks and digest of each session that is active or large.
    unpacked: list[tuple[tuple[Any, ...], tuple[bytes, ...], int]]
    digest: int  # the sum for all sessions

    @property
    def session_count(self) -> int:
        return len(self.unpacked) + len(self.ids)


def prepare(items: Iterable[tuple[Any, ...]], bounds: Bounds) -> Prepared:
    """Prepare sessions from the values of their items. Raises `DamagedStateError`."""
    prepared = Prepared({}, [], [], [], [], [], [], 0)
    digest = 0
    for item in items:
        try:
            digest += _prepare(item, bounds, prepared)
        except MemoryError:
            raise  # the item may be valid, but this node lacks memory
        except Exception as error:
            # A damaged item can raise any exception.
            raise damaged(SESSION, item[1], error) from error
    return prepared._replace(digest=digest)


def _prepare(item: tuple[Any, ...], bounds: Bounds, prepared: Prepared) -> int:
    """Check a session, add it to `prepared`, and return its digest.

    A state can have millions of sessions, and calls are slow. So all checks stay in one flat list.
    """
    _, identity, fields, first_chunk, chunks = item
    if fields is None:
        raise ValueError("unexpected deletion")
    (
        session_id,
        theme_id,
        key,
        stored_phase,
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

    now_ms, last_session_id, horizon = bounds
    if not (
        type(session_id) is type(stored_phase) is type(priority) is type(theme_id) is int
        and type(attempts) is type(created_ms) is type(updated_ms) is type(due_ms) is int
        and type(touched_ms) is type(lease_ms) is type(progress_ms) is int
        and type(epoch) is type(revision) is type(chunk_count) is int
        and 0 < session_id <= last_session_id
        and 0 <= theme_id <= THEME_MAX
        and 0 <= priority <= PRIORITY_MAX
        and 0 <= attempts <= epoch <= SEQUENCE_MAX
        and 0 <= revision <= SEQUENCE_MAX
        and 0 <= created_ms <= now_ms
        and 0 <= updated_ms <= now_ms
        and 0 <= due_ms <= DUE_MAX_MS
        and 0 <= touched_ms <= now_ms
        and 0 <= lease_ms <= _LEASE_MAX_MS
        and 0 <= progress_ms <= _PROGRESS_MAX_MS
    ):
        raise ValueError(_explain_range(fields, bounds))
    if session_id != identity:
        raise ValueError("the identity differs from the fields")

    if type(trace) is not bytes or len(trace) > TRACE_BYTES_MAX:
        raise ValueError("invalid trace")
    size_bytes = SESSION_OVERHEAD_BYTES + len(trace)
    if key is not None:
        if type(key) is not bytes or not key:
            raise ValueError("the key is empty or not bytes")
        size_bytes += len(key)

    if first_chunk != 0 or len(chunks) != chunk_count:
        raise ValueError("a chunk is missing")
    for chunk in chunks:
        if type(chunk) is not bytes:
            raise ValueError("a chunk is not bytes")
        size_bytes += CHUNK_OVERHEAD_BYTES + len(chunk)
    if history != ():
        history_bytes = sum([_history_bytes(now_ms, entry) for entry in history])
        size_bytes += history_bytes
        if stored_phase != DONE:
            prepared.history_sizes.append(history_bytes)

    phase = _STORED_PHASES[stored_phase]
    if phase is ACTIVE:
        require(lease_ms > 0, "active without a lease")
        require(epoch > 0, "active without an epoch")
    elif lease_ms or progress_ms or consumer_id is not None:
        raise ValueError("has a lease or consumer, but is not active")
    place = due_ms << ID_BITS | session_id
    if phase is DONE and place <= horizon:
        raise ValueError("done, but its result has expired")

    digest = digest_of_session(fields, chunks)
    if phase is ACTIVE or size_bytes > PACKED_MAX_BYTES:
        prepared.unpacked.append((fields, chunks, digest))
        return digest

    packed = prepared.packed.get(theme_id)
    if packed is None:
        packed = Packed([], [], [], [], [], [], [0] * len(Phase), SizeDiscounts())
        prepared.packed[theme_id] = packed
    ids, keys, sizes, are_done, ready, parked, counts, discounts = packed
    if phase is DONE:
        discounts.add_result(key, chunks, len(history))

    ids.append(session_id)
    keys.append(key)
    sizes.append(size_bytes)
    are_done.append(phase is DONE)
    prepared.ids.append(session_id)
    prepared.sessions.append(pack_item(fields, chunks, digest))

    # The same as `Tables.enter`, without an object.
    if phase is PARKED:
        if key != SCHEDULE_KEY:
            parked.append(place)
    elif phase is DONE:
        prepared.result_places.append(place)
    elif place > horizon:
        prepared.open_places.append(place)
    else:
        phase = READY
        ready.append(priority << PRIORITY_SHIFT | place)
    counts[phase] += 1
    return digest


def _history_bytes(now_ms: int, entry: Any) -> int:  # noqa: ANN401 - any value, to be checked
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


def _explain_range(fields: tuple[Any, ...], bounds: Bounds) -> str:
    """Explain which number of a session is out of range."""
    by_name = dict(zip(FIELDS[SESSION], fields, strict=True))
    maxima = {
        "session_id": bounds.last_session_id,
        "theme_id": THEME_MAX,
        "phase": max(_STORED_PHASES),
        "priority": PRIORITY_MAX,
        "epoch": SEQUENCE_MAX,
        "revision": SEQUENCE_MAX,
        "attempts": by_name["epoch"],
        "created_ms": bounds.now_ms,
        "updated_ms": bounds.now_ms,
        "due_ms": DUE_MAX_MS,
        "touched_ms": bounds.now_ms,
        "lease_ms": _LEASE_MAX_MS,
        "progress_ms": _PROGRESS_MAX_MS,
        "chunk_count": SEQUENCE_MAX,
    }
    for name, maximum in maxima.items():
        checked_int(by_name[name], maximum)
    return "the id is 0"
