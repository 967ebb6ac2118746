"""Rows for a history file."""

from msgspec.structs import replace

from ritornello_cluster.history.rows import (
    END_MAX,
    Details,
    FinalPhase,
    Row,
    Summary,
    end_of,
    packed,
)
from ritornello_cluster.history.spans import Span

STEP_MS = 60_000  # between two entries of the log


def span(first, last):
    """The entries from `first` to `last`."""
    return Span(end_of(first), end_of(last + 1), max(first - 1, 0) * STEP_MS, last * STEP_MS)


def row(index, data=b"x", until_ms=END_MAX, **fields):
    at_ms = index * STEP_MS
    summary = Summary(
        end_of(index), index, 7, None, "", 0, at_ms - index, at_ms, FinalPhase.RETURNED
    )
    return Row(replace(summary, **fields), packed(Details((data,))), until_ms)


def fill(file, first, last, **fields):
    file.write(
        [row(index, **fields) for index in range(max(first, 1), last + 1)], span(first, last)
    )
