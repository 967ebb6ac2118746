"""Reads and prepares the sessions of a checkpoint. If they are many, other processes help.

The ids are split into *spans*, and each helper prepares every n-th span. The node takes the results
in order, so a helper is never more than one pipe ahead. If a helper gives no result for a span, the
node reads that span itself. So helpers only save time: all errors come from the node's own reading.
"""

import contextlib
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

from ritornello_cluster.storage import state_reading
from ritornello_cluster.storage.state_reading import Span, connect, read_sessions
from ritornello_state import packing, preparing
from ritornello_state.preparing import Bounds, Prepared, prepare

_log = logging.getLogger(__name__)

SPAN_SESSIONS = 2048
HELPED_SPANS = 50  # with fewer spans, starting the helpers would take longer than it saves
HELPERS_MAX = 3  # the node cannot take results faster than three helpers prepare them

_PIPE_BYTES = 1 << 20
# A span with more pieces has large sessions. Reading these is faster than passing them on.
_PIECES_MAX = 8
# A helper must run the same code as the node, even if the package was upgraded since its start.
_CODE = [Path(one.__file__ or "").stat().st_mtime_ns for one in (packing, preparing, state_reading)]

_Helper = subprocess.Popen[bytes]


def prepared_sessions(
    connection: sqlite3.Connection, path: str, bounds: Bounds
) -> Generator[Prepared, None, None]:
    """Yield all sessions of a checkpoint, in pieces. Nobody may write to the file meanwhile."""
    spans = _spans(connection)
    count = min(_cores(), HELPERS_MAX)
    if count == 1 or len(spans) < HELPED_SPANS:
        yield from _prepared(connection, (None, None), bounds)
        return
    with contextlib.ExitStack() as stack:
        helpers = [
            stack.enter_context(_helper(path, spans[first::count], bounds))
            for first in range(count)
        ]
        for span, results in zip(spans, cycle(helpers)):
            yield from next(results, None) or _prepared(connection, span, bounds)


def _cores() -> int:
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1


def _spans(connection: sqlite3.Connection) -> list[Span]:
    """Split the ids. The first and the last span are open, so that no damaged row is missed."""
    sql = "SELECT session_id FROM sessions WHERE session_id >= ? ORDER BY 1 LIMIT 1 OFFSET ?"
    firsts = [-(2**63)]
    while row := connection.execute(sql, (firsts[-1], SPAN_SESSIONS)).fetchone():
        if row[0] <= firsts[-1]:
            raise ValueError(f"session {row[0]} is out of order")
        firsts.append(row[0])
    return list(pairwise([None, *firsts[1:], None]))


def _prepared(
    connection: sqlite3.Connection, span: Span, bounds: Bounds
) -> Generator[Prepared, None, None]:
    with contextlib.closing(read_sessions(connection, span)) as pieces:
        for piece in pieces:
            yield prepare(piece, bounds)


@contextlib.contextmanager
def _helper(path: str, spans: Sequence[Span], bounds: Bounds) -> Iterator[Iterator[list[Prepared]]]:
    """Run a helper, and iterate over its results. They end early if the helper fails."""
    try:
        process = subprocess.Popen(  # noqa: S603 - this module
            [sys.executable, "-P", "-m", __name__],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            pipesize=_PIPE_BYTES,
        )
    except OSError as error:
        _log.info("loading %s takes longer, because a helper cannot start: %s", path, error)
        yield iter(())
        return
    with process:
        try:
            if process.stdin is not None:
                with contextlib.suppress(OSError), process.stdin:
                    pickle.dump((_CODE, path, spans, bounds), process.stdin)
            yield _results(process, path)
        finally:
            process.kill()


def _results(process: _Helper, path: str) -> Iterator[list[Prepared]]:
    try:
        while process.stdout is not None:
            yield pickle.load(process.stdout)  # noqa: S301 - from `_help`
    except (EOFError, pickle.UnpicklingError):
        _log.info("loading %s takes longer, because a helper has ended early", path)


def _help() -> None:
    """Prepare the spans that the node asks for."""
    gc.disable()
    code, path, spans, bounds = pickle.load(sys.stdin.buffer)  # noqa: S301 - from `_helper`
    if code != _CODE:
        return
    connection = connect(path, "mode=ro&immutable=1")  # the node has the lock
    pickler = pickle.Pickler(sys.stdout.buffer)
    pickler.fast = True  # no value is shared, so do not remember each
    for span in spans:
        with contextlib.closing(_prepared(connection, span, bounds)) as prepared:
            pieces = list(islice(prepared, _PIECES_MAX + 1))
        pickler.dump(pieces if len(pieces) <= _PIECES_MAX else [])
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    _help()
