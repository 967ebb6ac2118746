"""Takes the history of ended runs from a stopped node, and gives it to a new cluster.

It travels in the pages that peers send each other, newest first. A new cluster forgets the old
deletions. So the pages come from a scratch file to which all deletions of the state were applied.
"""

import contextlib
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.structs import replace

from ritornello_cluster.history.file import HistoryFile, owner_of
from ritornello_cluster.history.rows import Copy, deletions_of, end_of, moved
from ritornello_cluster.history.spans import Span, joined, missing
from ritornello_cluster.offline.disk import HISTORY, Replay, opened
from ritornello_cluster.storage.disk_id import known_id
from ritornello_cluster.storage.errors import DamagedError, StorageError, disk_errors
from ritornello_cluster.storage.state_file import create_private, remove_all
from ritornello_state import StateMachine
from ritornello_state.indexes.tombstones import Deleted


def whole_log(machine: StateMachine) -> Span:
    """The part of the log that has led to a state."""
    return Span(0, end_of(machine.applied_index + 1), 0, machine.now_ms)


class History:
    """The pages within a `span`. They can be read once, and are counted meanwhile."""

    def __init__(self, span: Span, pages: Iterable[Copy]) -> None:
        self.span = span
        self._pages = pages
        self.error: StorageError | None = None  # why the history could not be restored
        self.is_required = False  # whether a restore fails without it
        self.run_count = 0
        self._covered: tuple[Span, ...] = ()

    def __iter__(self) -> Iterator[Copy]:
        for page in self._pages:
            self.run_count += len(page.rows)
            self._covered = joined(self._covered, page.span)
            yield page

    def leave_out(self, error: StorageError) -> None:
        """Let a restore keep the state without the history. Raises the error if it is required."""
        self.error = error
        if self.is_required:
            raise error

    def gaps(self) -> list[Span]:
        """The parts of the span that the pages read so far do not cover."""
        return missing(self._covered, self.span)


@contextlib.contextmanager
def scratch_file(path: Path, owner: str = "") -> Iterator[HistoryFile]:
    """Open or create a history, and remove it afterwards."""
    try:
        with contextlib.closing(HistoryFile(os.fspath(path), owner)) as file:
            yield file
    finally:
        remove_all(os.fspath(path))


def pages_of(file: HistoryFile, span: Span, deletions: Iterable[Deleted]) -> Iterator[Copy]:
    """The pages of a scratch file, without deleted runs, and without expired details."""
    file.delete(deletions_of(deletions))
    now_ms = span.stop_ms
    while (page := file.copy(span, now_ms=now_ms)) is not None:
        yield page
        span = span.before(page.span)


def pages_on_disk(
    directory: Path, cluster_id: str, replay: Replay, scratch: Path
) -> Iterator[Copy]:
    """The history of a stopped node, up to the end of a replay. Raises `StorageError`."""
    try:
        owner = _copy(directory, cluster_id, scratch)
        with scratch_file(scratch, owner) as file:
            file.write(replay.rows(), replay.span)  # a killed node has not written its last rows
            yield from pages_of(file, replay.span.from_start(), replay.machine.deletions())
    except DamagedError as error:  # name the original file, not the copy
        raise DamagedError(os.fspath(directory / HISTORY), error.problem) from error
    finally:
        remove_all(os.fspath(scratch))


def _copy(directory: Path, cluster_id: str, scratch: Path) -> str:
    """Copy a node's history, since opening it would change it. Returns the owner it must have."""
    path = os.fspath(directory / HISTORY)
    with opened(directory) as (journal, _), disk_errors(path, "copy"):
        disk_id = None if journal is None else known_id(journal)
        if not Path(path).exists():
            return ""
        for suffix in ("", "-wal"):
            if Path(path + suffix).exists():
                create_private(f"{scratch}{suffix}")
                shutil.copyfile(path + suffix, f"{scratch}{suffix}")

    if disk_id is not None:
        return f"{cluster_id}/{disk_id}"
    owner = owner_of(os.fspath(scratch))
    return owner if owner.startswith(f"{cluster_id}/") else ""


def write_history(path: Path, owner: str, history: History, begin_index: int) -> None:
    """Write the history of a new cluster, whose log begins at an index. Raises `StorageError`."""

    def move(end: int) -> int:
        return moved(end, begin_index)

    with contextlib.closing(HistoryFile(os.fspath(path), owner)) as file:
        for page in history:
            rows = [
                replace(row, summary=replace(row.summary, end=move(row.summary.end)))
                for row in page.rows
            ]
            start = move(page.span.start) if page.span.start else 0
            file.write(rows, replace(page.span, start=start, stop=move(page.span.stop)))
        # No run has ended between the old state and the new log.
        now_ms = history.span.stop_ms
        file.write([], Span(move(history.span.stop), end_of(begin_index + 1), now_ms, now_ms))
        file.sync()
