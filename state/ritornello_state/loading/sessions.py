"""Puts the sessions of a checkpoint, and their groups, into the tables, for `loader`.

Unlike `preparation`, this work cannot be shared between processes. So it is compiled, which the
rest of `loader` is not: compiled code would raise TypeError for many damaged items.
"""

from collections import defaultdict
from itertools import compress
from typing import Any

from ritornello_state import records
from ritornello_state.checkpoints import layout
from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.limits import NAME_CHARS_MAX
from ritornello_state.loading.corruption import damaged
from ritornello_state.loading.key_index import SAME_KEY
from ritornello_state.loading.preparation import Packed, Prepared
from ritornello_state.packing import PACKED_MAX_BYTES, session_of
from ritornello_state.size_accounting import SizeDiscounts
from ritornello_state.tables import Tables
from ritornello_state.transitions import DONE

_CONSUMER_ID = layout.FIELDS[records.SESSION].index("consumer_id")


def add_sessions(
    tables: Tables, prepared: Prepared, places: defaultdict[OrderedInts, list[int]]
) -> None:
    """Add sessions. The caller must add `places` to their indexes, and `complete_keys`."""
    duplicate_id = tables.packed.add_all(prepared.ids, prepared.sessions)
    if duplicate_id is not None or not tables.unpacked.keys().isdisjoint(prepared.ids):
        duplicate_id = duplicate_id or min(tables.unpacked.keys() & prepared.ids)
        raise damaged(records.SESSION, duplicate_id, "duplicate")

    tables.histories_bytes += sum(prepared.history_sizes)
    places[tables.due_index.open] += prepared.open_places
    for place in sorted(prepared.result_places):  # a timetable appends faster than it inserts
        tables.due_index.results.add(place)

    for theme_id, packed in prepared.packed.items():
        theme = _add_packed(tables, theme_id, packed)
        if packed.parked:
            places[theme.parked] += packed.parked
        if packed.ready:
            places[theme.ready] += packed.ready
            tables.awake.add(theme)

    for fields, chunks, digest in prepared.unpacked:
        _add_unpacked(tables, fields, chunks, digest)


def add_group(tables: Tables, fields: tuple[Any, ...]) -> records.SessionGroup:
    session_id, name = fields
    session = owner_of(tables, session_id)
    if session.group:
        raise ValueError("duplicate")
    if type(name) is not str or not 0 < len(name) <= NAME_CHARS_MAX:
        raise ValueError("invalid name")

    group = tables.add_group(session, name)
    grow(tables, session, group.size_bytes)
    if session.phase is DONE:
        discounts = SizeDiscounts()
        discounts.add_group(session.chunks)
        tables.count_results(session.theme, 0, discounts, 1)
    else:
        tables.enter_group(session)

    if session_id not in tables.unpacked:
        tables.pack_group(session)
    return group


def grow(tables: Tables, session: records.Session, by_bytes: int) -> None:
    tables.resize(session, by_bytes)
    if session.phase is DONE:
        session.theme.done_bytes += by_bytes


def owner_of(tables: Tables, session_id: int) -> records.Session:
    """The session of a record. It stays packed, unless such records make it too large."""
    session = tables.session(session_id)
    if session is None:
        raise ValueError(f"there is no session {session_id}")
    return tables.open_session(session_id) if session.size_bytes > PACKED_MAX_BYTES else session


def _add_packed(tables: Tables, theme_id: int, packed: Packed) -> records.Theme:
    """Add packed sessions to their theme, except for the indexes of their phases."""
    ids = packed.ids
    theme = _theme_of(tables, ids[0], theme_id)
    for session_id, key, is_done in zip(ids, packed.keys, packed.are_done, strict=True):
        if key is None:
            continue
        if is_done:
            tables.packed_keys.append(theme_id, key, session_id)
        elif not theme.keys.put(key, session_id):
            raise damaged(records.SESSION, session_id, SAME_KEY)

    theme.id_index.add_all(ids)
    size_bytes = sum(packed.sizes)
    tables.size_bytes += size_bytes
    theme.size_bytes += size_bytes
    tables.count_results(theme, sum(compress(packed.sizes, packed.are_done)), packed.discounts, 1)
    tables.open_count += len(ids) - sum(packed.are_done)
    for phase, count in enumerate(packed.counts):
        theme.counts[phase] += count
    return theme


def _add_unpacked(
    tables: Tables, fields: tuple[Any, ...], chunks: tuple[bytes, ...], digest: int
) -> None:
    session_id = fields[0]
    consumer_id = fields[_CONSUMER_ID]
    theme = _theme_of(tables, session_id, fields[1])
    if tables.has_session(session_id):
        raise damaged(records.SESSION, session_id, "duplicate")

    session = session_of(fields, chunks, digest, tables.themes)
    tables.unpacked[session_id] = session
    if session.key is not None and not theme.keys.put(session.key, session_id):
        raise damaged(records.SESSION, session_id, SAME_KEY)
    if consumer_id is not None:
        if type(consumer_id) is not bytes or consumer_id not in tables.consumers:
            raise damaged(records.SESSION, session_id, "its consumer is missing")
        session.consumer = tables.consumers[consumer_id]

    theme.id_index.add_all([session_id])
    if session.phase is not DONE:
        tables.open_count += 1
    tables.size_bytes += session.size_bytes
    theme.size_bytes += session.size_bytes
    tables.enter(session)


def _theme_of(tables: Tables, session_id: int, theme_id: int) -> records.Theme:
    if theme_id not in tables.themes:
        raise damaged(records.SESSION, session_id, f"there is no theme {theme_id}")
    return tables.themes[theme_id]
