"""`history.db`: the ended runs that a node knows, and the parts of the log that they cover.

Rows and their span are written in one transaction. So whatever a crash loses is a gap, and rows
that come again are recognized. Commits do not wait for the disk; `sync` does.

The file shrinks with each commit that frees pages (`auto_vacuum`), and deleted rows are
overwritten. Their last copy is in SQLite's log, until `tidy` empties it. Only `scrub` also
removes what a row has left in a page from which SQLite had moved it.
"""

import contextlib
import sqlite3
import weakref
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from threading import RLock

from msgspec import Struct
from msgspec.structs import replace

from ritornello_cluster.history import schema
from ritornello_cluster.history.calls import ArgumentSearch, Unread, calls_of
from ritornello_cluster.history.failures import failures_of
from ritornello_cluster.history.rows import (
    END_MAX,
    SLOT_MS,
    Copy,
    Count,
    Deletion,
    Details,
    Page,
    Query,
    Row,
    Run,
    packed,
    unpacked,
)
from ritornello_cluster.history.search import Search, counts_of, first_end_at
from ritornello_cluster.history.spans import Span, joined, missing
from ritornello_cluster.storage.errors import ClosedError, DamagedError, OtherVersionError
from ritornello_cluster.storage.ownership import check_database
from ritornello_cluster.storage.state_file import (
    create_private,
    execute_many,
    placeholders,
    put_in_place,
    remove_all,
    write_compact,
)
from ritornello_cluster.storage.state_reading import connect, sqlite_errors
from ritornello_cluster.storage.state_schema import signed
from ritornello_runs.calls import Argument
from ritornello_runs.causes import Failure

_SCRUBBED = ".scrubbed"  # the suffix of the copy that `scrub` writes
_PAGE_BYTES = 4096
_LOG_BYTES = 4 << 20  # SQLite moves its log into the file at this size
_STEP_ROWS = 2048  # the most rows that `tidy` deletes or `copy` reads at a time
_STEP_BYTES = 2 << 20
_READ_S = 0.25  # the time limit of a read, after which other jobs get their turn
# How long expired rows may stay in SQLite's log. Rows expire all the time, and emptying the log
# needs two syncs.
_PURGE_MS = 60_000

# This setting must come before the first read. Otherwise SQLite maps an index of its log into
# memory, and on a full disk, a write to that index ends the process with SIGBUS.
_EXCLUSIVE = "locking_mode = EXCLUSIVE"
_SETTINGS = (
    _EXCLUSIVE,
    f"page_size = {_PAGE_BYTES}",
    "auto_vacuum = FULL",
    "journal_mode = WAL",
    "synchronous = NORMAL",
    "secure_delete = FAST",
    "temp_store = MEMORY",
    "cache_size = -8192",
    f"wal_autocheckpoint = {_LOG_BYTES // _PAGE_BYTES}",
    f"journal_size_limit = {2 * _LOG_BYTES}",
)

# Finds all classes with one seek for each, instead of a scan.
_CLASSES = """(
    WITH RECURSIVE found (one) AS (
        SELECT min(class) FROM runs
        UNION ALL SELECT (SELECT min(class) FROM runs WHERE class > one) FROM found WHERE one >= 0
    ) SELECT one FROM found WHERE one >= 0
)"""


class Contents(Struct, frozen=True, array_like=True):
    """What the file says about itself."""

    owner: str
    covered: tuple[Span, ...] = ()  # ascending; includes `dropped`
    dropped: Span = Span(0, 0, 0, 0)  # the rows that were too old, or did not fit the budget
    rows: int = 0


class HistoryFile:
    """Any thread may call the methods, which block. The properties and `gaps` never block.

    Methods raise `StorageError`, and have then changed nothing. A damaged file must be removed.
    """

    def __init__(self, path: str | None, owner: str) -> None:
        """Open or create the file; in memory without a path. Another owner's file is emptied."""
        self._path = path
        self._name = path or "the history"
        self._lock = RLock()
        self._connection: sqlite3.Connection | None = None

        self._contents = Contents(owner)  # the contents at the last commit
        self.size_bytes = 0  # without SQLite's log, which usually has up to 4 MiB
        self._blocks: list[schema.Block] = []
        self._classes: set[int] = set()  # the classes of all rows, and of some deleted rows
        self._is_loaded = False  # whether `_blocks` and `_classes` agree with the file
        self._purge_ms = 0  # when `tidy` must empty SQLite's log, which has deleted data

        self._open()
        if self._contents.owner != owner:
            self.close()
            self._contents = Contents(owner)
            if path is not None:
                remove_all(path)
            self._open()

    @property
    def covered(self) -> tuple[Span, ...]:
        """The spans that lack no rows, except dropped and deleted ones."""
        return self._contents.covered

    @property
    def since_ms(self) -> int:
        """Runs that have ended before this time were dropped."""
        return self._contents.dropped.stop_ms

    @property
    def rows(self) -> int:
        return self._contents.rows

    def gaps(self, stop: int = 0, stop_ms: int = 0) -> list[Span]:
        """The gaps before the last covered span, or before `stop` if that is later."""
        covered = self.covered
        if covered and covered[-1].stop > stop:
            stop = covered[-1].stop
            stop_ms = covered[-1].stop_ms
        return missing(covered, Span(0, stop, 0, stop_ms))

    def close(self) -> None:
        with self._lock, sqlite_errors(self._name, "close"):
            connection, self._connection = self._connection, None
            if connection is not None:
                connection.close()

    # Writing

    def write(self, rows: Sequence[Row], span: Span) -> None:
        """Add all rows of a span. Skips what is covered already.

        Raises `ValueError` unless the rows ascend, and are in the span.
        """
        ends = [row.summary.end for row in rows]
        if any(first >= last for first, last in pairwise([span.start - 1, *ends, span.stop])):
            raise ValueError(f"the rows do not ascend within {span}")

        with self._transaction() as change:
            for part in missing(self.covered, span):
                new_rows = rows[bisect_left(ends, part.start) : bisect_left(ends, part.stop)]
                for start in range(0, len(new_rows), schema.BLOCK_ROWS):
                    self._insert(
                        change.connection, new_rows[start : start + schema.BLOCK_ROWS], part.start
                    )
                change.rows += len(new_rows)
                change.covered = joined(change.covered, part)

    def delete(self, deletions: Sequence[Deletion]) -> int:
        """Returns the number of deleted runs. They stay a part of `counts`."""
        with self._transaction() as change:
            connection = change.connection
            changes_before = connection.total_changes
            run_keys = [
                (signed(deletion.id), deletion.last)
                for deletion in deletions
                if not deletion.only_details
            ]
            detail_keys = [(signed(deletion.id), deletion.last) for deletion in deletions]

            execute_many(connection, _deletion, ("details",), detail_keys)
            changes_after_details = connection.total_changes
            execute_many(connection, _deletion, ("runs",), run_keys)
            count = connection.total_changes - changes_after_details
            change.rows -= count

            if connection.total_changes > changes_before:
                self._purge_ms = 0
            return count

    def sync(self) -> None:
        """Make all writes survive a power cut."""
        with self._using("sync") as connection:
            connection.execute("PRAGMA wal_checkpoint(FULL)").fetchall()

    def scrub(self) -> None:
        """Replace the file with a copy of its rows. A crash leaves the old or the new one."""
        if (path := self._path) is None:
            return
        with self._using("rewrite") as connection:
            self.sync()  # the old file must be complete without its log
            try:
                write_compact(connection, path + _SCRUBBED)
                self.close()
                check_database(Path(path))
                put_in_place(path + _SCRUBBED, path)
            finally:
                self.close()
                self._open()

    def tidy(self, now_ms: int, keep_ms: int, budget_bytes: int) -> bool:
        """Drop a few rows or details that are expired or over budget. False if there were none.

        The first call hides all expired runs.
        """
        with self._transaction() as change:
            connection = change.connection
            self._expire(change, now_ms - keep_ms)
            has_dropped = _drop_runs(change) or _drop_details(
                connection, f"WHERE until_ms <= {now_ms:d} ORDER BY until_ms"
            )

            if has_dropped:
                self._purge_ms = min(self._purge_ms, now_ms + _PURGE_MS)
            elif self.size_bytes > budget_bytes:
                # Above the budget, the oldest details go first, and then the oldest summaries.
                self._purge_ms = 0
                has_dropped = _drop_details(connection, "ORDER BY ending")
                if not has_dropped:
                    oldest = f"SELECT ending FROM runs ORDER BY ending LIMIT {_STEP_ROWS}"
                    self._hide_runs(change, f"ending IN ({oldest})")
                    has_dropped = _drop_runs(change)

        if not has_dropped and self._purge_ms <= now_ms:
            with self._using("write") as connection:
                connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
                self._purge_ms = END_MAX
        return has_dropped

    # Reading

    def search(self, query: Query, limit_s: float = _READ_S) -> Page:
        with self._using("read") as connection:
            search = Search(connection, self._blocks, self._classes, query)
            return Page(*search.page(self._contents.dropped.stop, limit_s))

    def search_calls(
        self, query: Query, argument: Argument, now_ms: int, limit_s: float = _READ_S
    ) -> tuple[Page, list[Unread]]:
        """A page of the runs with an argument, and the runs in it that could not be searched."""
        with self._using("read") as connection:
            search = ArgumentSearch(connection, self._blocks, self._classes, query)
            return search.scan(argument, now_ms, self._contents.dropped.stop, limit_s)

    def calls(self, ends: Sequence[int], now_ms: int) -> dict[int, bytes]:
        """Read the calls of these rows, by their keys. Some may be left out: see `calls_of`."""
        with self._using("read") as connection:
            return calls_of(connection, ends, now_ms, _READ_S)

    def failures(self, ends: Iterable[int], now_ms: int) -> dict[int, Failure | None]:
        """Read the last failures of the rows with these keys: see `failures_of`."""
        with self._using("read") as connection:
            return failures_of(connection, ends, now_ms, _READ_S)

    def read(self, id: int, end: int | None = None, *, now_ms: int) -> Run | None:
        """The newest row of a session, or the one with this end."""
        with self._using("read") as connection:
            query = Query(id=id, before=None if end is None else end + 1, limit=1)
            runs = self.search(query).runs
            if not runs or end not in {None, runs[0].end}:
                return None

            details_row = connection.execute(
                "SELECT data, until_ms FROM details WHERE ending = ? AND until_ms > ?",
                (runs[0].end, now_ms),
            ).fetchone()
            if details_row is None:
                return Run(runs[0], None, 0)
            return Run(runs[0], unpacked(details_row[0], Details), details_row[1])

    def counts(self, theme: int, since_ms: int, until_ms: int, step_ms: int) -> list[Count]:
        """Count the runs of a theme in steps, which begin at multiples of `step_ms`."""
        if step_ms <= 0 or step_ms % SLOT_MS:
            raise ValueError(f"a step must be a multiple of {SLOT_MS} ms")
        with self._using("read") as connection:
            classes = [class_ for class_ in self._classes if schema.parts_of(class_)[0] == theme]
            return counts_of(connection, classes, since_ms, until_ms, step_ms)

    def copy(self, gap: Span, size_bytes: int = 1 << 20, now_ms: int = 0) -> Copy | None:
        """The newest part of a peer's gap that this file has. One row may exceed the size."""
        with self._using("read") as connection:
            dropped = self._contents.dropped
            undropped = gap.cut(Span(dropped.stop, END_MAX, dropped.stop_ms, END_MAX))
            if undropped is None:
                return None
            parts = [part for part in map(undropped.cut, self.covered) if part is not None]
            if not parts:
                return None

            span = parts[-1]
            source = (
                "runs LEFT JOIN details ON details.ending = runs.ending "
                f"AND until_ms > {now_ms:d} WHERE runs.ending < {span.stop:d} AND runs.ending >="
            )
            sizes = schema.numbers(
                connection,
                ["ending", "size"],
                "(SELECT runs.ending, length(summary) + coalesce(length(data), 0) AS size "
                f"FROM {source} {span.start:d} ORDER BY 1 DESC LIMIT {_STEP_ROWS})",
            )

            ends = _fitting(sizes[::-1], size_bytes)
            columns = ["hex(summary)", "hex(data)", "coalesce(until_ms, 0)"]
            selected = schema.select(connection, columns, f"{source} {ends[-1]}") if ends else []
            rows = sorted(map(_row_of, selected), key=lambda row: row.summary.end)

            # If older rows were left out, the copy must not claim to cover them.
            if len(ends) < len(sizes) or len(ends) == _STEP_ROWS:
                span = replace(span, start=ends[-1], start_ms=rows[0].summary.ended_ms)
            return Copy(rows, span)

    # The connection

    def _open(self) -> None:
        path = self._path
        if path is not None:
            check_database(Path(path))
            remove_all(path + _SCRUBBED)
        if path is not None and not Path(path).exists():
            remove_all(path)  # SQLite would apply the log of an earlier file
            create_private(path)

        with sqlite_errors(self._name, "open"):
            self._connection = connect(path or "history", "mode=rw" if path else "mode=memory")
        if path is None:  # Python warns if an open connection is dropped
            weakref.finalize(self, self._connection.close)

        try:
            self._is_loaded = True
            with self._using("open") as connection:
                self._prepare(connection)
                self._load(connection)
        except BaseException:
            self.close()
            raise

    def _prepare(self, connection: sqlite3.Connection) -> None:
        for setting in _SETTINGS:
            connection.execute(f"PRAGMA {setting}").fetchall()

        tables = sorted(str(sql) for (sql,) in connection.execute("SELECT sql FROM sqlite_master"))
        if not tables:
            connection.execute("BEGIN")
            connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
            connection.execute(f"PRAGMA user_version = {schema.FORMAT_VERSION}")
            for table in schema.TABLES:
                connection.execute(table)
            connection.execute("INSERT INTO contents VALUES (?)", (packed(self._contents),))
            connection.execute("COMMIT")
            return

        (application,) = connection.execute("PRAGMA application_id").fetchone()
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if application == schema.APPLICATION_ID and version > schema.FORMAT_VERSION:
            raise OtherVersionError(self._name, version, schema.FORMAT_VERSION)
        if application != schema.APPLICATION_ID or tables != sorted(schema.TABLES):
            raise DamagedError(self._name, "it does not have the tables of a history")

    def _load(self, connection: sqlite3.Connection) -> None:
        self._contents = _contents_of(connection)
        self._blocks = [
            schema.Block(*row) for row in schema.numbers(connection, schema.Block._fields, "blocks")
        ]
        self._classes = {class_ for (class_,) in schema.numbers(connection, ["one"], _CLASSES)}
        self.size_bytes = _size_of(connection)
        self._is_loaded = True

    @contextlib.contextmanager
    def _using(self, operation: str) -> Iterator[sqlite3.Connection]:
        with self._lock, sqlite_errors(self._name, operation):
            connection = self._connection
            if connection is None:
                raise ClosedError(self._name)
            try:
                if not self._is_loaded:
                    connection.rollback()
                    self._load(connection)
                yield connection
            except (ValueError, TypeError) as error:  # a value is not what was written
                raise DamagedError(self._name, str(error)) from error

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[_Change]:
        with self._using("write") as connection:
            old = self._contents
            change = _Change(connection, old.covered, old.dropped, old.rows)
            self._is_loaded = False  # if the transaction fails, the next call rolls it back
            connection.execute("BEGIN")
            yield change

            new = Contents(old.owner, change.covered, change.dropped, change.rows)
            if new != old:
                connection.execute("UPDATE contents SET data = ?", (packed(new),))
            connection.execute("COMMIT")
            size_bytes = _size_of(connection)
            self._contents = new
            self.size_bytes = size_bytes
            self._is_loaded = True

    # Parts of transactions

    def _insert(self, connection: sqlite3.Connection, rows: Sequence[Row], start: int) -> None:
        """Insert rows of an uncovered span that begins at `start`."""
        first = rows[0].summary
        position = bisect_right(self._blocks, first.end, key=lambda block: block.start)
        # A block never spans a gap, because copied rows would make it grow without a limit.
        covered_from = next((span.start for span in self.covered if span.stop == start), start)
        block = self._blocks[position - 1] if position else None
        if block is None or block.start < covered_from or block.size >= schema.BLOCK_ROWS:
            block = schema.Block(first.end, first.ended_ms, len(rows))
            self._blocks.insert(position, block)
        else:
            block = block._replace(size=block.size + len(rows))
            self._blocks[position - 1] = block
        connection.execute("INSERT OR REPLACE INTO blocks VALUES (?, ?, ?)", block)

        runs = []
        details = []
        counts: dict[tuple[int, int], list[int]] = {}
        for row in rows:
            summary = row.summary
            runs.append(schema.columns_of(summary, block.start))
            if row.details is not None:
                details.append((summary.end, row.details_until_ms, row.details))
            slot = schema.class_of(summary), summary.ended_ms // SLOT_MS * SLOT_MS
            counts.setdefault(slot, []).append(summary.ended_ms - summary.started_ms)

        self._classes.update(class_ for class_, _ in counts)
        sums = [
            (*slot, len(durations), sum(durations), max(durations))
            for slot, durations in counts.items()
        ]
        execute_many(connection, _insertion, ("runs", len(runs[0])), runs)
        execute_many(connection, _insertion, ("details", 3), details)
        execute_many(connection, _addition, (), sums)

    def _expire(self, change: _Change, old_ms: int) -> None:
        """Hide the runs that have ended before a time, and give up the gaps before it."""
        for gap in self.gaps():
            if gap.stop_ms < old_ms:
                self._hide(change, gap.stop, gap.stop_ms)
        self._hide_runs(change, f"ending < {first_end_at(change.connection, self._blocks, old_ms)}")

    def _hide_runs(self, change: _Change, condition: str) -> None:
        """Hide the newest row that meets a condition, and all older rows."""
        last = change.connection.execute(
            f"SELECT ending, ended_ms FROM runs WHERE {condition} ORDER BY ending DESC LIMIT 1"
        ).fetchone()
        if last is not None:
            self._hide(change, last[0] + 1, last[1])

    def _hide(self, change: _Change, stop: int, stop_ms: int) -> None:
        """Mark all rows before `stop` as dropped. `_drop_runs` deletes them later."""
        if stop <= change.dropped.stop:
            return

        change.dropped = Span(0, stop, 0, stop_ms)
        change.covered = joined(change.covered, change.dropped)

        unused = bisect_right(self._blocks, stop, key=lambda block: block.start) - 1
        if unused > 0:
            del self._blocks[:unused]
            change.connection.execute("DELETE FROM blocks WHERE start < ?", self._blocks[0][:1])
        change.connection.execute(
            f"DELETE FROM counts WHERE class IN ({schema.listed(self._classes)}) AND slot_ms <= ?",
            (stop_ms - SLOT_MS,),
        )


class _Change(Struct):
    """A transaction, and what `Contents` will say after it."""

    connection: sqlite3.Connection
    covered: tuple[Span, ...]
    dropped: Span
    rows: int


def owner_of(path: str) -> str:
    """The owner of a file that is not open. Raises `StorageError`."""
    with sqlite_errors(path, "read"), contextlib.closing(connect(path, "mode=rw")) as connection:
        connection.execute(f"PRAGMA {_EXCLUSIVE}").fetchall()
        try:
            return _contents_of(connection).owner
        except ValueError as error:
            raise DamagedError(path, str(error)) from error


def _contents_of(connection: sqlite3.Connection) -> Contents:
    ((data,),) = schema.select(connection, ["hex(data)"], "contents")
    return unpacked(bytes.fromhex(data), Contents)


def _size_of(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA page_count").fetchone()[0]) * _PAGE_BYTES


def _fitting(sizes: Iterable[tuple[int, ...]], free_bytes: int) -> list[int]:
    """The first ends whose rows fit into `free_bytes`, but at least one end."""
    ends: list[int] = []
    for end, size_bytes in sizes:
        free_bytes -= size_bytes
        if ends and free_bytes < 0:
            break
        ends.append(end)
    return ends


def _drop_runs(change: _Change) -> bool:
    """Drop some of the hidden rows, their details first. False if there are none."""
    connection = change.connection
    hidden = f"WHERE ending < {change.dropped.stop} ORDER BY ending"
    if _drop_details(connection, hidden):
        return True
    oldest = f"SELECT ending FROM runs {hidden} LIMIT {_STEP_ROWS}"
    count = connection.execute(f"DELETE FROM runs WHERE ending IN ({oldest})").rowcount
    change.rows -= count
    return count > 0


def _drop_details(connection: sqlite3.Connection, clause: str) -> bool:
    """Drop some of the details that a clause selects. False if there are none."""
    source = f"(SELECT ending, length(data) AS size FROM details {clause} LIMIT {_STEP_ROWS})"
    ends = _fitting(schema.numbers(connection, ["ending", "size"], source), _STEP_BYTES)
    if ends:
        connection.execute(f"DELETE FROM details WHERE ending IN ({schema.listed(ends)})")
    return bool(ends)


def _row_of(columns: Sequence[str]) -> Row:
    summary, details, until_ms = columns
    data = bytes.fromhex(details) or None
    if data is not None:
        unpacked(data, Details)  # verifies the checksum, so that damage does not spread to a peer
    return Row(schema.summary_of(summary), data, int(until_ms))


# Statements for `execute_many`


def _insertion(table: str, width: int, count: int) -> str:
    # With OR ROLLBACK, SQLite need not save each page to undo only this statement.
    return f"INSERT OR ROLLBACK INTO {table} {placeholders(width, count)}"


def _addition(count: int) -> str:
    return f"""INSERT OR REPLACE INTO counts
        SELECT column1, column2, column3 + coalesce(runs, 0), column4 + coalesce(total_ms, 0),
            max(column5, coalesce(longest_ms, 0))
        FROM ({placeholders(5, count)}) LEFT JOIN counts ON class = column1 AND slot_ms = column2"""


def _deletion(table: str, count: int) -> str:
    return f"""DELETE FROM {table} WHERE ending IN (
        SELECT ending FROM ({placeholders(2, count)}) CROSS JOIN runs INDEXED BY by_id
        WHERE id = column1 AND ending <= column2
    )"""
