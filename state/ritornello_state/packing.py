"""Packs a session into one `bytes` object, which needs less memory.

Most sessions of a large state wait, and no operation uses them for hours. So a small session is
packed when a checkpoint has it and it is not active. An operation on it makes it an object again.

A packed session has the same values as its item in the checkpoint, and its digest. It exists only
in memory, so nodes may pack different sessions, and this format may change in any release.

A node can have millions of small sessions, and timestamps would take much of their space. So times
are stored as differences from the last change, which are shorter. The id is left out, because the
caller knows it, and so are the fields of a lease.
"""

from collections.abc import Sequence
from typing import Any, Final

from ritornello_state import codec
from ritornello_state.checkpoints import layout
from ritornello_state.limits import CHUNK_OVERHEAD_BYTES, SESSION_OVERHEAD_BYTES
from ritornello_state.records import ID_BITS, HistoryEntry, Session, Theme
from ritornello_state.transitions import Phase

# For larger sessions, packing would save little memory, and each use would copy their data.
PACKED_MAX_BYTES: Final = 4096

_PHASES: Final = tuple(Phase)


def pack(session: Session) -> bytes:
    """Pack a session that is not active, and has not changed since the last checkpoint."""
    return pack_item(layout.fields_of(session), session.chunks, session.digest)


def pack_item(fields: tuple[Any, ...], chunks: Sequence[bytes], digest: int) -> bytes:
    """The same as `pack`, from the values of a session's item."""
    (
        _,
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
        _,
        _,
        _,
        trace,
        history,
        _,
    ) = fields

    values = (
        theme_id,  # the first four are for `head_of`
        key,
        priority,
        revision,
        epoch,
        attempts,
        updated_ms,
        updated_ms - created_ms,
        due_ms - updated_ms,
        updated_ms - touched_ms,
        trace,
        _mirror_times(history, updated_ms) if history else None,
        chunks,
        digest,
        phase,  # the last byte, for `phase_of`
    )
    return codec.encode_value(values)


def unpack(themes: dict[int, Theme], session_id: int, packed: bytes) -> Session:
    """Make an object of a packed session. See `session_of`."""
    values = codec.decode_values(packed)
    theme_id, key, priority, revision, epoch, attempts, updated_ms = values[:7]
    since_created_ms, until_due_ms, since_touched_ms = values[7:10]
    trace, history, chunks, digest, phase = values[10:]

    fields = (
        session_id,
        theme_id,
        key,
        phase,
        priority,
        epoch,
        revision,
        attempts,
        updated_ms - since_created_ms,
        updated_ms,
        updated_ms + until_due_ms,
        updated_ms - since_touched_ms,
        0,  # lease_ms
        0,  # progress_ms
        None,  # consumer_id
        trace,
        _mirror_times(history, updated_ms) if history else (),
        len(chunks),
    )
    return session_of(fields, chunks, digest, themes)


def _mirror_times(history: tuple[Any, ...], updated_ms: int) -> list[tuple[Any, ...]]:
    """Subtract the times of a history from `updated_ms`. A second call restores them."""
    return [
        (cause, reason, times, updated_ms - first_ms, updated_ms - last_ms)
        for cause, reason, times, first_ms, last_ms in history
    ]


def phase_of(packed: bytes) -> Phase:
    """The phase in a packed session's item, which has STORED for READY. Needs no decoding."""
    return _PHASES[packed[-1]]


def head_of(packed: bytes) -> tuple[int, bytes | None, int, int]:
    """The theme's id, the key, the priority and the revision of a packed session."""
    head: tuple[int, bytes | None, int, int] = codec.decode_values(packed)[:4]
    return head


def session_of(
    fields: tuple[Any, ...], chunks: tuple[bytes, ...], digest: int, themes: dict[int, Theme]
) -> Session:
    """Make a session from the values of its item, which must be valid.

    The caller adds what depends on other records: the consumer, the phase READY, and the size of
    messages, values and group.
    """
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
        _,
        trace,
        history,
        chunk_count,
    ) = fields

    size_bytes = SESSION_OVERHEAD_BYTES + len(key or b"") + len(trace)
    for chunk in chunks:
        size_bytes += CHUNK_OVERHEAD_BYTES + len(chunk)

    theme = themes[theme_id]
    session = Session(session_id, theme, key, list(chunks), size_bytes, priority, created_ms, trace)
    session.digest = digest
    session.saved = chunk_count
    session.phase = _PHASES[phase]
    session.epoch = epoch
    session.revision = revision
    session.attempts = attempts

    session.updated_ms = updated_ms
    session.touched_ms = touched_ms
    session.place = due_ms << ID_BITS | session_id
    session.lease_ms = lease_ms
    session.progress_ms = progress_ms

    if history:
        session.history = tuple([HistoryEntry(*entry) for entry in history])
        session.size_bytes += sum([entry.size_bytes for entry in session.history])
    return session
