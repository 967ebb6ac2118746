"""Finds runs in the tables of the history, newest first. All values in its SQL are numbers."""

import sqlite3
import time
from bisect import bisect_left
from collections.abc import Collection, Sequence
from itertools import groupby

from ritornello_cluster.history.rows import END_MAX, Count, Query, Summary
from ritornello_cluster.history.schema import (
    Block,
    hash_of,
    listed,
    numbers,
    parts_of,
    select,
    summary_of,
)
from ritornello_cluster.storage.state_schema import signed

# This many blocks are searched whatever the time limit is, so that each page makes progress.
_FIRST_BLOCKS = 4
_GROWTH = 4  # each statement searches this many times more blocks than the last
# Limits the blocks of one statement, because the time limit discards the statement's work.
_BLOCKS_MAX = 512
_RANGES_MAX = 24  # limits the ranges of classes; each range costs a seek in each block
_STEPS = 100_000  # SQLite's steps between two checks of the clock: a few milliseconds

_Term = tuple[str, int | str]  # a column and its value, or a list of values
_Condition = tuple[_Term, ...]  # holds if one of its terms does


class Search:
    """The search for one page."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        blocks: Sequence[Block],
        classes: Collection[int],
        query: Query,
    ) -> None:
        self._connection = connection
        self._blocks = blocks
        self._query = query
        self._conditions = _conditions_of(query)

        # Wanted classes that follow each other form a range, which needs only one seek.
        is_wanted = {class_: _is_wanted(class_, query) for class_ in sorted(classes)}
        self._classes = [class_ for class_ in is_wanted if is_wanted[class_]]
        neighbours = [
            list(run) for is_in, run in groupby(is_wanted, is_wanted.__getitem__) if is_in
        ]
        self._ranges = [f"({run[0]}, {run[-1]})" for run in neighbours]

    def page(self, bottom: int, limit_s: float) -> tuple[list[Summary], int | None]:
        """Search the rows whose key is at least `bottom`. Returns the runs, and the cursor."""
        query = self._query
        deadline_s = time.monotonic() + limit_s
        runs: list[Summary] = []
        bottom, top = self._range(bottom)

        # A search by id or class alone costs one seek for each class, so it takes all blocks at
        # once.
        is_cheap = all(terms[0][0] == "id" for terms in self._conditions)
        block_count = len(self._blocks) if is_cheap else _FIRST_BLOCKS

        try:
            while top > bottom and len(runs) < query.limit:
                position = (
                    bisect_left(self._blocks, top, key=lambda block: block.start) - block_count
                )
                low = max(self._blocks[position].start, bottom) if position > 0 else bottom
                missing = query.limit - len(runs)
                candidates = self._summaries(low, top, missing)
                runs += [run for run in candidates if is_exact(run, query)]
                top = candidates[-1].end if len(candidates) == missing else low

                # The first statement is never interrupted, so that each page makes progress.
                if time.monotonic() > deadline_s:
                    break
                self._connection.set_progress_handler(lambda: time.monotonic() > deadline_s, _STEPS)
                block_count = min(block_count * _GROWTH, _BLOCKS_MAX)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_INTERRUPT:
                raise
        finally:
            self._connection.set_progress_handler(None, 0)
        return runs, top if top > bottom else None

    def _range(self, bottom: int) -> tuple[int, int]:
        """The lowest end that may pass the query, and the end after the highest one."""
        query = self._query
        if not self._classes:
            return bottom, bottom

        bottom = max(bottom, first_end_at(self._connection, self._blocks, query.since_ms or 0))
        top = END_MAX if query.before is None else min(max(query.before, 0), END_MAX)
        if query.until_ms is not None:
            top = min(top, first_end_at(self._connection, self._blocks, query.until_ms))
        return bottom, top

    def _summaries(self, low: int, top: int, limit: int) -> list[Summary]:
        """The newest rows between two ends."""
        rest = f"ending >= {low} AND ending < {top}{clauses_of(self._conditions[1:])}"
        classes = f"class IN ({listed(self._classes)}) AND {rest} ORDER BY ending DESC"
        if not self._conditions:
            statements = [f"SELECT ending FROM runs INDEXED BY by_class WHERE {classes}"]
        elif self._query.id is not None:
            id = signed(self._query.id)
            statements = [f"SELECT ending FROM runs INDEXED BY by_id WHERE id = {id} AND {classes}"]
        else:
            first = max(bisect_left(self._blocks, low + 1, key=lambda block: block.start) - 1, 0)
            blocks = f"start >= {self._blocks[first].start} AND start < {top}"
            statements = [self._in_blocks(term, blocks, rest) for term in self._conditions[0]]

        ends = " UNION ".join(
            f"SELECT * FROM ({statement} LIMIT {limit})" for statement in statements
        )
        source = f"runs WHERE ending IN ({ends} ORDER BY 1 DESC LIMIT {limit})"
        runs = [
            summary_of(summary) for (summary,) in select(self._connection, ["hex(summary)"], source)
        ]
        return sorted(runs, key=lambda run: -run.end)

    def _in_blocks(self, term: _Term, blocks: str, rest: str) -> str:
        """A statement for the ends of the rows with a term, newest first."""
        rows = _rows_with(term)
        others = self._conditions[1:]
        if len(self._ranges) <= _RANGES_MAX and not others:  # seek each range of wanted classes
            return f"""SELECT ending
                FROM blocks CROSS JOIN (VALUES {", ".join(self._ranges)}) CROSS JOIN {rows}
                AND {blocks} AND EXISTS (SELECT 1 FROM {rows})
                AND class >= +column1 AND class <= +column2 AND {rest}
                ORDER BY start DESC, ending DESC"""

        # Seek each class that has the term in a block. Skip a class unless it has rows for the
        # other conditions too.
        is_wanted = f"+one IN ({listed(self._classes)})"
        if len(self._ranges) == 1:
            is_wanted = f"one BETWEEN {self._classes[0]} AND {self._classes[-1]}"
        return f"""WITH RECURSIVE present (start, one) AS (
                SELECT start, (SELECT min(class) FROM {rows} AND class >= {self._classes[0]})
                FROM blocks WHERE {blocks}{_exist(others, "")}
                UNION ALL SELECT start, (SELECT min(class) FROM {rows} AND class > one)
                FROM present WHERE one < {self._classes[-1]}
            )
            SELECT ending FROM present CROSS JOIN {rows}
            AND {is_wanted}{_exist(others, " AND class = one")} AND class = +one AND {rest}
            ORDER BY ending DESC"""


def clauses_of(conditions: Sequence[_Condition]) -> str:
    """Clauses that check a row of `runs`, without an index."""
    return "".join(
        " AND (" + " OR ".join(f"+runs.{column} IN ({value})" for column, value in terms) + ")"
        for terms in conditions
    )


def _exist(conditions: Sequence[_Condition], more: str) -> str:
    """Clauses that hold if the block `start` has a row for each condition."""
    return "".join(
        " AND ("
        + " OR ".join(f"EXISTS (SELECT 1 FROM {_rows_with(term)}{more})" for term in terms)
        + ")"
        for terms in conditions
    )


def _rows_with(term: _Term) -> str:
    """The rows with a term in the block `start`."""
    column, value = term
    return f"runs INDEXED BY by_{column} WHERE block = start AND {column} IN ({value})"


def first_end_at(connection: sqlite3.Connection, blocks: Sequence[Block], at_ms: int) -> int:
    """The end of the first run that has ended at this time or later, or `END_MAX`."""
    if not blocks:
        return END_MAX

    at_ms = min(max(at_ms, 0), END_MAX)
    position = bisect_left(blocks, at_ms, key=lambda block: block.start_ms)  # time never goes back
    row = connection.execute(
        "SELECT ending FROM runs WHERE ending >= ? AND ended_ms >= ? ORDER BY ending LIMIT 1",
        (blocks[max(position - 1, 0)].start, at_ms),
    ).fetchone()
    return END_MAX if row is None else int(row[0])


def counts_of(
    connection: sqlite3.Connection,
    classes: Sequence[int],
    since_ms: int,
    until_ms: int,
    step_ms: int,
) -> list[Count]:
    """Add up the runs of some classes, for each step that has any."""
    source = f"""(
        SELECT slot_ms / {step_ms} * {step_ms} AS start_ms, class, sum(runs) AS runs,
            sum(total_ms) AS total_ms, max(longest_ms) AS longest_ms
        FROM counts WHERE class IN ({listed(classes)})
            AND slot_ms >= {since_ms - since_ms % step_ms} AND slot_ms < {until_ms}
        GROUP BY 1, 2
    )"""

    counts: dict[int, Count] = {}
    columns = ["start_ms", "class", "runs", "total_ms", "longest_ms"]
    for start_ms, class_, runs, total_ms, longest_ms in numbers(connection, columns, source):
        _, outcome, has_failed = parts_of(class_)
        count = counts.setdefault(start_ms, Count(start_ms))
        count.outcomes[outcome] = count.outcomes.get(outcome, 0) + runs
        count.runs += runs
        count.failed += runs * has_failed
        count.total_ms += total_ms
        count.longest_ms = max(count.longest_ms, longest_ms)
    return list(counts.values())


def _conditions_of(query: Query) -> list[_Condition]:
    """The conditions that have an index. Rare kinds come first."""
    conditions: list[_Condition] = []
    if query.id is not None:
        conditions.append((("id", signed(query.id)),))
    if query.key is not None:
        conditions.append((("key_hash", hash_of(query.key)),))
    if query.parent is not None:
        conditions.append((("parent", signed(query.parent)),))
    if query.parents is not None:
        conditions.append((("parent", listed(map(signed, query.parents))),))
    if query.text is not None:
        text_hash = hash_of(_encode(query.text))
        conditions.append((("key_hash", text_hash), ("group_hash", text_hash)))
    if query.group is not None:
        conditions.append((("group_hash", hash_of(_encode(query.group))),))
    return conditions


def _is_wanted(class_: int, query: Query) -> bool:
    theme, outcome, has_failed = parts_of(class_)
    return (
        (query.themes is None or theme in query.themes)
        and theme not in query.except_themes
        and (query.outcomes is None or outcome in query.outcomes)
        and query.failed in {None, has_failed}
    )


def is_exact(run: Summary, query: Query) -> bool:
    """Whether a row from an index really fits. Hashes collide, and an index may be damaged."""
    return (
        (query.themes is None or run.theme in query.themes)
        and query.id in {None, run.id}
        and query.key in {None, run.key}
        and query.group in {None, run.group}
        and (query.text is None or query.text == run.group or _encode(query.text) == run.key)
    )


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
