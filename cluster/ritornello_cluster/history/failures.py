"""Reads the failures of ended runs from their details, which have both message and place."""

import sqlite3
import time
from collections.abc import Iterable

from ritornello_cluster.history.ends import error_of
from ritornello_cluster.history.rows import Details, unpacked
from ritornello_runs.causes import Failure, cause_in, noted_failure
from ritornello_runs.records import error_in

_DETAILS = "SELECT data FROM details WHERE ending = ? AND until_ms > ?"


def failures_of(
    connection: sqlite3.Connection, ends: Iterable[int], now_ms: int, limit_s: float
) -> dict[int, Failure | None]:
    """Read the last failure of each row. It is None if the details are gone.

    Rows that were not read within the time limit are left out.
    """
    deadline_s = time.monotonic() + limit_s
    failures: dict[int, Failure | None] = {}
    for end in ends:
        row = connection.execute(_DETAILS, (end, now_ms)).fetchone()
        failures[end] = None if row is None else _failure_in(unpacked(row[0], Details))
        if time.monotonic() > deadline_s:
            break
    return failures


def _failure_in(details: Details) -> Failure:
    error = error_in(error_of(details))
    return noted_failure(error, reversed(details.chunks)) or Failure(cause_in(error), error)
