"""Reads what is left of a damaged checkpoint.

SQLite has no checksums, only an integrity check of its structure, and a checkpoint has a single
digest of the whole state. If some pages are unreadable, sessions on other pages can still be read.
A session that has lost some of its chunks is parked, so that a person can check it. If everything
is readable, but the digest is wrong, some records are damaged, and it is unknown which.
"""

import contextlib
import os
import sqlite3
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from ritornello_cluster.offline.disk import rolled_back
from ritornello_cluster.offline.new_cluster import SESSION_STEP
from ritornello_cluster.storage.old_formats import chunk_tables
from ritornello_cluster.storage.state_reading import connect
from ritornello_cluster.storage.state_schema import TABLE_BY_KIND, Row
from ritornello_state import FIELDS, Cause, Item, Loader, Phase, StateMachine
from ritornello_state.checkpoints import layout
from ritornello_state.checkpoints.layout import FUNCTIONS_VERSION, LAYOUT_VERSION
from ritornello_state.errors import DamagedStateError
from ritornello_state.levels import LOWEST_LEVEL
from ritornello_state.limits import COUNTER_MAX, HOUR_MS, SEQUENCE_MAX, TIME_MAX_MS
from ritornello_state.policy import DEFAULT_POLICY
from ritornello_state.records import (
    BUNDLE,
    DECLARATION,
    FUNCTION,
    GROUP,
    INBOX,
    LINK,
    MESSAGE,
    META,
    NAME,
    PARENT,
    RECEIPT,
    SESSION,
    START,
    SUPERSEDED,
    THEME,
    VALUE,
)

# The maximum number of queries to find rows after unreadable pages, which limits the time.
PROBES_MAX = 50_000

_ID_MAX = 2**63 - 1
_AHEAD_MS = 24 * HOUR_MS  # how far the cluster's clock may be ahead of this machine's

# Epochs, revisions and turns above this value are damaged, because no cluster reaches them. A new
# cluster could not continue from them.
_COUNTERS_MAX = SEQUENCE_MAX // 2
_COUNTERS = {META: ("key_epoch", "turn"), SESSION: ("epoch", "revision")}
# From format 7 on, the number of the format is one above that of the layout.
_LAYOUTS = {
    version + 1: version for version in layout.LEVEL_BY_VERSION if version > FUNCTIONS_VERSION
}


class CheckpointScan:
    """The readable part of a damaged checkpoint."""

    def __init__(self) -> None:
        self.cluster_id: str | None = None
        self.applied: tuple[int, int] | None = None  # index and term of the last entry
        # Each item is valid in itself, but items can contradict each other.
        self.items: list[Item] = []
        self.parked = 0  # sessions that have lost chunks
        self.problems: list[str] = []
        self._probes = 0

    def read(self, connection: sqlite3.Connection) -> None:
        """Read all valid records. Raises `sqlite3.Error` if the file is not a database."""
        self._connection = connection
        self._tables = {name for (name,) in connection.execute("SELECT name FROM sqlite_master")}
        self._version = FUNCTIONS_VERSION if "messages" in self._tables else LAYOUT_VERSION
        (file_version,) = connection.execute("PRAGMA user_version").fetchone()
        self._version = _LAYOUTS.get(file_version, self._version)

        cluster_rows = self._rows("cluster", ("cluster_id", "applied_index", "applied_term"))
        for cluster_id, index, term in cluster_rows:
            if isinstance(cluster_id, str):
                self.cluster_id = cluster_id
            if isinstance(index, int) and isinstance(term, int) and min(index, term) >= 0:
                self.applied = (index, term)

        # Records are validated against the clock and the counters. If those are lost, validate
        # against generous values, and derive the real ones from the valid records afterwards.
        readable = list(self._sessions())
        stored_meta = next(filter(self._is_valid, self._items(META)), None)
        meta = stored_meta or self._permissive_meta(readable)
        themes = self._valid_themes(meta)
        receipts = [receipt for receipt in self._items(RECEIPT) if self._is_valid(meta, receipt)]
        sessions = self._valid_sessions(meta, themes, readable)
        others = [*self._valid_others(meta, themes, sessions), *self._valid_functions(meta)]
        others.sort(key=lambda record: record.kind)  # the order that `Loader` needs

        if stored_meta is None:
            self.problems.append("the clock and the counters were derived from themes and sessions")
            meta = _derived_meta(meta, [*themes.values(), *receipts, *sessions.values(), *others])
        if sessions or themes:
            self.items = [meta, *themes.values(), *receipts, *sessions.values(), *others]

    # Rows

    def _rows(self, table: str, columns: Iterable[str]) -> list[Row]:
        """The readable rows of a small table."""
        rows: list[Row] = []
        if table in self._tables:  # the format of the file may be older
            sql = f"SELECT {', '.join(columns)} FROM {table}"  # noqa: S608 - constant names
            try:
                with contextlib.closing(self._connection.execute(sql)) as cursor:
                    rows.extend(cursor)
            except (sqlite3.Error, UnicodeDecodeError) as error:
                self.problems.append(f"some or all rows of {table} are unreadable: {error}")
        return rows

    def _items(self, kind: int) -> Iterator[Item]:
        columns = ("*",) if kind == MESSAGE else FIELDS[kind]  # earlier formats have no `at_ms`
        for row in self._rows(TABLE_BY_KIND[kind].name, columns):
            yield from self._item(kind, row)

    def _item(self, kind: int, row: Row) -> list[Item]:
        """The item of a row, if the row is valid."""
        table = TABLE_BY_KIND[kind]
        try:
            fields = table.fields_of(row)
            return [Item(kind, table.identity(fields), fields)]
        except Exception as error:  # noqa: BLE001 - rows may be anything
            self.problems.append(f"a row of {table.name} is invalid: {error}")
            return []

    def _sessions(self) -> Iterator[Item]:
        """The readable sessions, with all chunks that are left."""
        if "sessions" not in self._tables:
            return
        sql = (
            f"SELECT {', '.join(FIELDS[SESSION])} FROM sessions "  # noqa: S608 - constant names
            "WHERE session_id >= ? ORDER BY session_id"
        )
        short_table, *long_tables = chunk_tables(self._connection)
        long = self._long_chunks(*long_tables)
        for row in self._around_damage(sql, "sessions"):
            for session in self._item(SESSION, row):
                chunks = self._chunks(short_table, row[0]) | long.get(row[0], {})
                yield self._with_chunks(session, dict(sorted(chunks.items())))

    def _long_chunks(self, *tables: str) -> dict[int, dict[int, bytes]]:
        """The chunks in separate tables, by session and position.

        Reads the tables by rowid, because their indexes may be damaged, too.
        """
        chunks: dict[int, dict[int, bytes]] = {}
        for table in tables:
            sql = f"SELECT rowid, session_id, position, data FROM {table} WHERE rowid >= ?"  # noqa: S608
            for _, stored_id, position, data in self._around_damage(sql, "long chunks"):
                if isinstance(data, bytes):
                    chunks.setdefault(stored_id, {})[position] = data
        return chunks

    def _chunks(self, table: str, stored_id: int) -> dict[int, bytes]:
        """The chunks of a session in a table, by position."""
        chunks: dict[int, bytes] = {}
        sql = f"SELECT position, data FROM {table} WHERE session_id = ?"  # noqa: S608 - a constant name
        # The caller reports that chunks are missing.
        with (
            contextlib.suppress(sqlite3.Error, UnicodeDecodeError),
            contextlib.closing(self._connection.execute(sql, (stored_id,))) as cursor,
        ):
            chunks.update(row for row in cursor if isinstance(row[1], bytes))
        return chunks

    def _with_chunks(self, session: Item, chunks: dict[int, bytes]) -> Item:
        """Add its chunks to a session. If some are lost, park it."""
        fields = _fields(session)
        if len(chunks) != fields["chunk_count"] or [*chunks] != [*range(len(chunks))]:
            lost = f"{len(chunks)} of {fields['chunk_count']} chunks are left"
            self.problems.append(f"session {fields['session_id']:x}: {lost}; it is parked")
            self.parked += 1
            at_ms = fields["updated_ms"]
            session = _changed(
                session,
                phase=int(Phase.PARKED),
                lease_ms=0,
                progress_ms=0,
                history=(
                    *fields["history"],
                    (int(Cause.PARKED), f"recovered: {lost}", 1, at_ms, at_ms),
                ),
                chunk_count=len(chunks),
            )
        return session._replace(chunks=tuple(chunks.values()))

    def _around_damage(self, sql: str, what: str) -> Iterator[Row]:
        """Read rows in the order of their ids, skipping unreadable pages."""
        start: int | None = 0
        while start is not None:
            try:
                with contextlib.closing(self._connection.execute(sql, (start,))) as cursor:
                    for row in cursor:
                        yield row
                        start = row[0] + 1
            except sqlite3.Error, UnicodeDecodeError:
                next_id = self._next_readable(sql, start)
                until = "the end" if next_id is None else f"{next_id:x}"
                self.problems.append(f"{what} from {start:x} to {until} are unreadable")
                start = next_id
            else:
                return

    def _next_readable(self, sql: str, start: int) -> int | None:
        """Find the first readable id after `start`: double the step, then bisect."""
        step = 1
        while not self._can_read(sql, start + step):
            step *= 2
            if start + step > _ID_MAX or self._probes > PROBES_MAX:
                return None
        bad = start + step // 2
        good = start + step
        while good - bad > 1:
            middle = (bad + good) // 2
            if self._can_read(sql, middle):
                good = middle
            else:
                bad = middle
        return good

    def _can_read(self, sql: str, start: int) -> bool:
        self._probes += 1
        try:
            self._connection.execute(f"{sql} LIMIT 1", (start,)).fetchall()
        except sqlite3.Error, UnicodeDecodeError:
            return False
        return True

    # Validation

    def _is_valid(self, *items: Item) -> bool:
        """Whether the last item is valid in a state that also has the other items."""
        last = items[-1]
        try:
            Loader().feed(items)
        except DamagedStateError as error:
            self.problems.append(f"a record is invalid: {error}")
            return False
        fields = _fields(last)
        if any(fields[name] > _COUNTERS_MAX for name in _COUNTERS.get(last.kind, ())):
            self.problems.append(f"a counter in {TABLE_BY_KIND[last.kind].name} is damaged")
            return False
        return True

    def _valid_themes(self, meta: Item) -> dict[object, Item]:
        themes: dict[object, Item] = {}
        for theme in self._items(THEME):
            # If only the theme's last turn is damaged, its policy can still be used.
            for candidate in (theme, _changed(theme, served=0)):
                if candidate.identity not in themes and self._is_valid(meta, candidate):
                    themes[candidate.identity] = candidate
        return themes

    def _valid_sessions(
        self, meta: Item, themes: dict[object, Item], readable: list[Item]
    ) -> dict[object, Item]:
        """The valid sessions. Adds their lost themes, with the default policy."""
        sessions: dict[object, Item] = {}
        keys = set()
        for stored in readable:
            session = _changed(stored, consumer_id=None)
            fields = _fields(session)
            theme_id = fields["theme_id"]
            key = fields["key"]
            policy = layout.policy_fields(DEFAULT_POLICY)
            theme = themes.get(theme_id) or Item(THEME, theme_id, (theme_id, policy, False, 0))
            if not self._is_valid(meta, theme, session):
                continue

            if key is not None and (theme_id, key) in keys:
                self.problems.append(
                    f"session {fields['session_id']:x}: another session has the same key"
                )
                continue

            keys.add((theme_id, key))
            themes[theme_id] = theme
            sessions[stored.identity] = session
        return sessions

    def _valid_others(
        self, meta: Item, themes: dict[object, Item], sessions: dict[object, Item]
    ) -> Iterator[Item]:
        """The valid records that belong to these sessions, names of themes, and bundles."""
        for kind in (MESSAGE, NAME, GROUP, VALUE, PARENT, LINK, INBOX, START, SUPERSEDED, BUNDLE):
            for record in self._items(kind):
                owners: list[Item] = []
                if kind not in {NAME, BUNDLE}:
                    session = sessions.get(_fields(record)["session_id"])
                    if session is None:
                        continue
                    owners = [themes[_fields(session)["theme_id"]], session]
                if self._is_valid(meta, *owners, record):
                    yield record

    def _valid_functions(self, meta: Item) -> list[Item]:
        """The functions whose deciding declaration is valid. Workers declare themselves again."""
        functions = {
            _fields(function)["theme_id"]: function
            for function in self._items(FUNCTION)
            if self._is_valid(meta, function)
        }
        declarations = {
            declaration.identity: declaration
            for declaration in self._items(DECLARATION)
            if (function := functions.get(_fields(declaration)["theme_id"]))
            and self._is_valid(meta, function, declaration)
        }

        complete = {
            theme_id: function
            for theme_id, function in functions.items()
            if (theme_id, _fields(function)["deciding_hash"]) in declarations
        }
        their_declarations = [
            declaration
            for declaration in declarations.values()
            if _fields(declaration)["theme_id"] in complete
        ]
        return [*complete.values(), *their_declarations]

    # The clock and the counters

    def _permissive_meta(self, sessions: list[Item]) -> Item:
        """A clock and counters high enough for all valid sessions.

        A time in the far future is ignored as damage, unless most sessions have such a time. In
        that case, the cluster's clock was ahead.
        """
        latest_ms = int(time.time() * 1000) + _AHEAD_MS
        times = [_fields(session)["updated_ms"] for session in sessions]
        ahead = sum(isinstance(time_ms, int) and time_ms > latest_ms for time_ms in times)
        return _changed(
            StateMachine(level=LOWEST_LEVEL).capture_everything().next_piece()[0],
            version=self._version,
            now_ms=TIME_MAX_MS if 2 * ahead > len(times) else latest_ms,
            last_session_id=COUNTER_MAX - SESSION_STEP,
            key_epoch=_COUNTERS_MAX,
            turn=_COUNTERS_MAX,
        )


def _derived_meta(meta: Item, records: Iterable[Item]) -> Item:
    """Lower the clock and the counters to the highest ones of these records."""
    all_fields = [_fields(record) for record in records]

    def highest(*names: str) -> int:
        return max(
            (fields[name] for fields in all_fields for name in names if name in fields), default=0
        )

    ends = [last_ms for fields in all_fields for *_, last_ms in fields.get("history", ())]
    return _changed(
        meta,
        now_ms=max([highest("created_ms", "updated_ms", "touched_ms", "at_ms"), *ends]),
        last_session_id=highest("session_id", "unused_id"),
        key_epoch=highest("epoch"),
        turn=highest("served"),
    )


def _fields(item: Item) -> dict[str, Any]:
    """The fields of an item by name."""
    if item.kind == MESSAGE:
        return dict(zip((*FIELDS[MESSAGE], "at_ms"), item.fields or (), strict=False))
    return dict(zip(FIELDS[item.kind], item.fields or (), strict=True))


def _changed(item: Item, **values: object) -> Item:
    return item._replace(fields=tuple({**_fields(item), **values}.values()))


def scan_checkpoint(path: Path) -> CheckpointScan:
    """Read all valid records of a damaged checkpoint. Raises `DiskError`."""
    scan = CheckpointScan()
    with rolled_back(path) as file:
        try:
            with contextlib.closing(connect(os.fspath(file), "mode=ro&immutable=1")) as connection:
                scan.read(connection)
        except (sqlite3.Error, UnicodeDecodeError) as error:
            scan.problems.append(f"{path} is not a database: {error}")
    return scan
