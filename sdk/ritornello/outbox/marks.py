"""Keeps relays of two clusters from starting the same row. Neither sees the other's receipt.

A relay starts only rows that have the *mark* of its cluster. The mark is the last line of the
column `error`. All relays of a cluster share its marks, so they do not wait for a dead relay.

A mark expires, because its cluster may be gone for good. Its time is by the database's clock, so
the clocks of relays may differ. The time is not in `retry_ms`, because a refused row needs both a
pause and its mark: another relay of the cluster may be starting it.

Each try renews the mark, so a cluster that cannot start a row would hold it for ever. A cluster
that sees such a renewal adds itself to the mark as its *heir*. Then the mark is left to expire.

A relay without the right UPDATE writes no marks, but respects those of others.
"""

import re
from collections import defaultdict
from functools import cache
from typing import NamedTuple

from ritornello.common.clock import now_s
from ritornello.common.log import Log
from ritornello.errors import RitornelloError
from ritornello.outbox.databases import DENIED, has_code
from ritornello.outbox.rows import TABLE, Row, Table, wall_ms

UNKNOWN = "unknown"  # in place of an id that the node has not sent

_LASTS_S = 30  # well above the timeout of a start
# After an outage of the database, all marks have expired. Their relays get this time to come back.
_GRACE_S = 3.0
_CLOCK_S = 1.0  # how long a reading of the database's clock is used
_DENIED_S = 60.0  # between tries without the right, because the database may log each one
_CLOCKS = {
    "postgresql": "/*NO LOAD BALANCE*/ SELECT floor(extract(epoch FROM now()))",
    "mysql": "SELECT UNIX_TIMESTAMP()",
    "mariadb": "SELECT UNIX_TIMESTAMP()",
}
_MARK = re.compile(r"(?:\A|\n)starting in the cluster (\S+) at (\d+)(?:, then in (\S+))?\Z")
_NOT_MARKED = (
    "updated rows have not changed. Turn off row-level security for the table, and read it from "
    "the primary"
)

_log = Log("ritornello.outbox")


class Mark(NamedTuple):
    cluster: str
    at_s: int  # since 1970
    heir: str = ""

    def is_of(self, cluster: str) -> bool:
        """Whether a cluster may have made this mark. Either id may be unknown."""
        return self.cluster == cluster or UNKNOWN in (self.cluster, cluster)


def mark_in(error: str | None) -> Mark | None:
    match = _MARK.search(error or "")
    return Mark(match[1], int(match[2]), match[3] or "") if match else None


def refusal_in(error: str | None) -> str | None:
    return _MARK.sub("", error or "") or None


def error_of(refusal: str | None, mark: Mark | None) -> str:
    """The text of the column `error`."""
    lines = [refusal] if refusal else []
    if mark is not None:
        heir = f", then in {mark.heir}" if mark.heir else ""
        lines.append(f"starting in the cluster {mark.cluster} at {mark.at_s}{heir}")
    return "\n".join(lines)


class Marker:
    """Writes the marks of one relay, and judges those of other clusters."""

    def __init__(self, table: Table, *, is_test: bool) -> None:
        self._table = table
        # A test has one cluster, and a denied mark would abort the test's own transaction.
        self._writes_from_s = float("inf") if is_test else -float("inf")
        self._clock_s = 0
        self._clock_read_s = -float("inf")
        self._grace_ends_s: dict[Mark, float] = {}
        self._failed_rows: list[Row] = []
        self._awaited: dict[str, tuple[str, int]] = {}  # by function: a uid, and its mark's time

    def holds(self, mark: Mark, cluster: str) -> bool:
        """Whether a mark keeps this cluster from starting its row."""
        # The heir's turn ends too, because it may be gone.
        if mark.heir not in ("", cluster) and self._database_s() < mark.at_s + 2 * _LASTS_S:
            return True
        if mark.is_of(cluster):
            return False
        if self._database_s() < mark.at_s + _LASTS_S:
            return True
        end_s = self._grace_ends_s.setdefault(mark._replace(heir=""), now_s() + _GRACE_S)
        return now_s() < end_s

    def wait_for(self, row: Row, mark: Mark, cluster: str) -> None:
        """Become the heir of a function's first held row, if its mark was renewed meanwhile."""
        uid, at_s = self._awaited.get(row.function, ("", 0))
        self._awaited[row.function] = row.uid, mark.at_s
        if uid == row.uid and at_s < mark.at_s and not mark.heir:
            error = error_of(refusal_in(row.error), mark._replace(heir=cluster))
            self._write([row.uid], row.error, error)

    def mark(self, rows: list[Row], cluster: str) -> list[Row] | None:
        """Return the rows with fresh marks, or None if one has changed since it was read.

        A relay that writes no marks gets the rows as they are.
        """
        fresh = Mark(cluster, self._database_s())
        marked: list[Row] = []
        changes: dict[tuple[str | None, str], list[str]] = defaultdict(list)
        for row in rows:
            old = mark_in(row.error)
            # Never shorten a mark on which another relay of this cluster relies.
            mark = old if old and old.is_of(cluster) and old.at_s >= fresh.at_s else fresh
            error = error_of(refusal_in(row.error), mark)
            marked.append(row._replace(error=error))
            if error != row.error:
                changes[row.error, error].append(row.uid)

        for (old_error, error), uids in changes.items():
            count = self._write(sorted(uids), old_error, error)
            if count is None:
                return rows
            if count < len(uids):
                if rows == self._failed_rows:
                    raise RitornelloError(_NOT_MARKED)
                self._failed_rows = rows
                return None
        return marked

    def _write(self, uids: list[str], old_error: str | None, error: str) -> int | None:
        """Return how many rows got the mark, or None if this relay writes no marks."""
        if now_s() < self._writes_from_s:
            return None
        try:
            return self._table.update(uids, old_error, error=error)
        except Exception as failure:
            if not has_code(failure, DENIED):
                raise

        self._table.delete([""])  # matches no row, but stops a relay that may only read
        self._writes_from_s = now_s() + _DENIED_S
        _warn_once(self._table.place)
        return None

    def _database_s(self) -> int:
        """The database's time. It is never ahead, and at most two seconds older than this call."""
        asked_s = now_s()
        if asked_s - self._clock_read_s >= _CLOCK_S:
            query = _CLOCKS.get(self._table.vendor)  # SQLite has the clock of this machine
            answer = self._table.scalar(query) if query else None
            self._clock_s = int(answer) if answer else wall_ms() // 1000
            self._clock_read_s = asked_s
        return self._clock_s


@cache
def _warn_once(place: str) -> None:
    _log.warning(
        "missing UPDATE privilege on %s in %s. Runs still start, but grant it, or two clusters "
        "that share the table can start the same row",
        TABLE,
        place,
        extra={"code": "outbox_privilege_missing"},
    )
