"""Reads and prepares the sessions of a checkpoint. If they are many, other processes help.

The ids are split into *spans*, and each helper prepares every n-th span. The node takes the results
in order, so a helper is never more than one pipe ahead. If a helper gives no result for a span, the
node reads that span itself. So helpers only save time: all errors come from the node's own reading.
Packed rows in the file would load faster, but nobody could read a backup with `sqlite3`.
"""

import contextlib
import fcntl
import gc
import logging
import os
import pickle
import sqlite3
import subprocess
import sys
from collections.abc import Generator, Iterator, Sequence
from itertools import cycle, islice, pairwise
from pathlib import Path
from typing import BinaryIO

from ritornello_cluster.storage import state_reading
from ritornello_cluster.storage.state_reading import Span, connect, read_sessions
from ritornello_state import packing, size_accounting
from ritornello_state.loading import preparation
from ritornello_state.loading.preparation import Bounds, Prepared, prepare
from ritornello_system.cgroups import cores

_log = logging.getLogger(__name__)

SPAN_SESSIONS = 2048
# With fewer spans than this, starting the helpers would take longer than it saves.
HELPED_SPANS = 50
HELPERS_MAX = 3  # the node cannot take results faster than three helpers prepare them

_PIPE_BYTES = 1 << 20
# A span with more pieces than this has large sessions. The node reads such sessions faster than a
# helper can pass them on.
_PIECES_MAX = 8
# A helper must run the same code as the node, even if the package was upgraded since its start.
_CODE = [
    Path(module.__file__ or "").stat().st_mtime_ns
    for module in (size_accounting, packing, preparation, state_reading)
]


def prepared_sessions(
    connection: sqlite3.Connection, path: str, bounds: Bounds
) -> Generator[Prepared]:
    """Yield all sessions of a checkpoint, in pieces. Do not write to the file meanwhile."""
    spans = _spans(connection)
    helper_count = min(cores(), HELPERS_MAX)
    are_large = Path(path).stat().st_size > len(spans) * _PIECES_MAX * state_reading.PIECE_BYTES
    if helper_count == 1 or len(spans) < HELPED_SPANS or are_large:
        yield from _prepare_span(connection, (None, None), bounds)
        return

    with contextlib.ExitStack() as stack:
        helpers = [
            _start_helper(stack, path, spans[first::helper_count], bounds)
            for first in range(helper_count)
        ]
        for span, results in zip(spans, cycle(helpers)):
            yield from next(results, None) or _prepare_span(connection, span, bounds)


def _spans(connection: sqlite3.Connection) -> list[Span]:
    """Split the ids. The first and the last span are open, so that no damaged row is missed."""
    sql = "SELECT session_id FROM sessions WHERE session_id >= ? ORDER BY 1 LIMIT 1 OFFSET ?"
    firsts = [-(2**63)]
    while row := connection.execute(sql, (firsts[-1], SPAN_SESSIONS)).fetchone():
        if row[0] <= firsts[-1]:
            raise ValueError(f"session {row[0]} is out of order")
        firsts.append(row[0])
    return list(pairwise([None, *firsts[1:], None]))


def _prepare_span(
    connection: sqlite3.Connection, span: Span, bounds: Bounds
) -> Generator[Prepared]:
    with contextlib.closing(read_sessions(connection, span)) as pieces:
        for piece in pieces:
            yield prepare(piece, bounds)


def _start_helper(
    stack: contextlib.ExitStack, path: str, spans: Sequence[Span], bounds: Bounds
) -> Iterator[list[Prepared]]:
    """Run a helper until `stack` is closed. Its results end early if it fails."""
    try:
        # The results get their own pipe, because `sitecustomize` or a library may write to the
        # helper's standard output.
        reading, writing = os.pipe()
        results = stack.enter_context(os.fdopen(reading, "rb"))
        with os.fdopen(writing, "wb"):
            if sys.platform == "linux":
                with contextlib.suppress(OSError):  # a small pipe is only slower
                    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
            process = subprocess.Popen(  # noqa: S603 - this module
                [sys.executable, "-P", "-m", __name__],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))},
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[writing],
            )

        stack.enter_context(process)
        stack.callback(process.kill)
        if process.stdin is not None:
            with process.stdin:
                pickle.dump((_CODE, writing, path, spans, bounds), process.stdin)
    except Exception as error:  # noqa: BLE001 - the error must not count as damage of the file
        _log.info("loading %s takes longer, because a helper cannot start: %s", path, error)
        return iter(())
    return _read_results(results, path)


def _read_results(results: BinaryIO, path: str) -> Iterator[list[Prepared]]:
    try:
        while True:
            yield pickle.load(results)  # noqa: S301 - only `_help` writes to this pipe
    except Exception:  # noqa: BLE001 - see `_start_helper`
        _log.info("loading %s takes longer, because a helper has ended early", path)


def _help() -> None:
    """Prepare the spans that the node asks for."""
    gc.disable()
    code, descriptor, path, spans, bounds = pickle.load(sys.stdin.buffer)  # noqa: S301 - the node's
    if code != _CODE:
        return

    connection = connect(path, "mode=ro&immutable=1")  # the node has the lock
    with os.fdopen(descriptor, "wb") as results:
        pickler = pickle.Pickler(results)
        pickler.fast = True  # No value is shared, so the pickler need not remember them.
        for span in spans:
            with contextlib.closing(_prepare_span(connection, span, bounds)) as prepared:
                pieces = list(islice(prepared, _PIECES_MAX + 1))
            pickler.dump(pieces if len(pieces) <= _PIECES_MAX else [])
            results.flush()


if __name__ == "__main__":
    _help()
