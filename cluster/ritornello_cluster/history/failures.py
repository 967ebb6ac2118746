"""Reads where ended runs have failed. A summary has only the error's line, but not its place."""

import sqlite3
import time
from collections.abc import Mapping

from ritornello_cluster.history.rows import Details, unpacked
from ritornello_runs.causes import Failure, noted_failure

_DETAILS = "SELECT data FROM details WHERE ending = ? AND until_ms > ?"


def failures_of(
    connection: sqlite3.Connection, errors: Mapping[int, str], now_ms: int, limit_s: float
) -> dict[int, Failure | None]:
    """Find each row's error in its journal. It is None if the details do not have it.

    Rows that were not read within the time limit are left out.
    """
    deadline_s = time.monotonic() + limit_s
    failures: dict[int, Failure | None] = {}
    for end, error in errors.items():
        row = connection.execute(_DETAILS, (end, now_ms)).fetchone()
        chunks = () if row is None else unpacked(row[0], Details).chunks
        failures[end] = noted_failure(error, reversed(chunks))
        if time.monotonic() > deadline_s:
            break
    return failures
