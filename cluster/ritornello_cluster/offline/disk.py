"""Reads the data of a stopped node, without changing it.

This module uses the same code as a node that starts. So the commands find the same errors as the
node.
"""

import contextlib
import errno
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from ritornello_cluster import MisalignedError
from ritornello_cluster.consensus.log import NO_OP, Recovered
from ritornello_cluster.history.ends import row_of
from ritornello_cluster.history.rows import Row, end_of
from ritornello_cluster.history.spans import Span
from ritornello_cluster.offline.errors import UnsuitableError
from ritornello_cluster.recovery import JOURNAL_MISSING, align
from ritornello_cluster.storage.disk import OsDirectory
from ritornello_cluster.storage.errors import DamagedError, DiskError
from ritornello_cluster.storage.journal_files import JournalFiles
from ritornello_cluster.storage.records import Identity
from ritornello_cluster.storage.state_file import Summary, receive
from ritornello_cluster.storage.state_reading import connect
from ritornello_state import Ended, StateMachine
from ritornello_state.levels import LOWEST_LEVEL

JOURNAL = "journal"
STATE = "state.db"
HISTORY = "history.db"

_HOT = "-journal"  # the suffix of SQLite's rollback journal, which exists during a transaction


@contextlib.contextmanager
def opened(directory: Path) -> Iterator[tuple[OsDirectory | None, Path | None]]:
    """Yield the journal and the checkpoint of a node, which cannot start meanwhile.

    A missing part is None. At least one part exists.

    Raises `UnsuitableError` if the node has no data, `LockedError` if the node is running, and
    `DiskError` if the disk cannot be read.
    """
    with contextlib.ExitStack() as stack:
        journal = None
        try:
            journal_directory = OsDirectory(os.fspath(directory / JOURNAL), is_read_only=True)
        except DiskError as error:
            if error.errno != errno.ENOENT:
                raise
        else:
            stack.callback(journal_directory.close)
            journal = journal_directory if JournalFiles.exists(journal_directory) else None

        path = directory / STATE
        checkpoint = None if _size_of(path) is None else path
        if journal is None and checkpoint is None:
            raise UnsuitableError(
                f"there is no node in {directory}: `serve` would create a new one without data. If "
                "there should be one, check whether its volume is mounted"
            )
        yield journal, checkpoint


def _size_of(path: Path) -> int | None:
    """The size of a file, or None if the file does not exist. Raises `DiskError`."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return None
    except OSError as error:
        raise DiskError.of(os.fspath(path), "open", error) from error


# The checkpoint


def has_half_written(path: Path) -> bool:
    """Whether a process was killed while it wrote this checkpoint.

    When the node starts, the checkpoint is rolled back.
    """
    return bool(_size_of(path.with_name(path.name + _HOT)))


@contextlib.contextmanager
def rolled_back(path: Path) -> Iterator[Path]:
    """The file itself, or a copy in which an interrupted checkpoint was rolled back."""
    if not has_half_written(path):
        yield path
        return

    with contextlib.ExitStack() as stack:
        try:
            temporary = tempfile.TemporaryDirectory(prefix="ritornello-")
            copy = Path(stack.enter_context(temporary)) / path.name
            for suffix in ("", _HOT):
                shutil.copyfile(os.fspath(path) + suffix, os.fspath(copy) + suffix)
        except OSError as error:
            action = "make a temporary copy (in TMPDIR) of"
            raise DiskError.of(os.fspath(path), action, error) from error
        # SQLite rolls back when it opens the file. If that fails, reading the copy fails later, and
        # reports the error.
        with (
            contextlib.suppress(sqlite3.Error),
            contextlib.closing(connect(os.fspath(copy), "mode=rw")) as connection,
        ):
            connection.execute("BEGIN EXCLUSIVE")
            connection.execute("COMMIT")
        yield copy


class Checkpoint(NamedTuple):
    """The content of a complete checkpoint."""

    machine: StateMachine
    summary: Summary


def read_checkpoint(path: Path, cluster_id: str | None = None) -> Checkpoint:
    """Load a checkpoint, which checks all of it. Raises `StorageError`.

    Without `cluster_id`, accepts a checkpoint of any cluster.
    """
    with rolled_back(path) as file:
        try:
            return Checkpoint(*receive(os.fspath(file), cluster_id))
        except DamagedError as error:  # name the original file, not the copy
            raise DamagedError(os.fspath(path), error.problem, error.offset) from error


# The whole disk


def read_journal(journal: OsDirectory) -> tuple[Identity, Recovered]:
    """Read a journal as a starting node does. Raises `StorageError`."""
    identity, contents = JournalFiles.read(journal)
    return identity, Recovered(*contents[:-1])  # without the incarnation


class Replay:
    """Applies entries to a state, and keeps the sessions that they end, for the history."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        self._ends: list[tuple[int, Ended]] = []
        stop = end_of(machine.applied_index + 1)
        stop_ms = machine.now_ms
        self.span = Span(stop, stop, stop_ms, stop_ms)  # the part of the log applied so far
        if not machine.knows_declarations:  # there was no history yet, so there is no gap
            self.span = self.span.from_start()

    def apply(self, index: int, command: bytes) -> None:
        ended = self.machine.apply(index, command).ended
        self._ends += [(end_of(index, position), session) for position, session in enumerate(ended)]
        stop = end_of(self.machine.applied_index + 1)
        self.span = Span(self.span.start, stop, self.span.start_ms, self.machine.now_ms)

    def rows(self) -> list[Row]:
        rows = (row_of(session, end) for end, session in self._ends)
        return [row for row in rows if row is not None]


@dataclass(slots=True)
class Found:
    """The data with which a node would start."""

    identity: Identity
    machine: StateMachine  # the state of the checkpoint, until `replay`
    term: int  # the term of the last entry that `machine` has applied
    log: Recovered

    @property
    def last_index(self) -> int:
        return self.log.base_index + len(self.log.entries)

    def replay(self, to_index: int) -> Replay:
        """Apply entries up to an index."""
        replay = Replay(self.machine)
        for command, index, term in self.log.entries:
            if self.machine.applied_index < index <= to_index and command != NO_OP:
                replay.apply(index, command)
                self.term = term
        return replay


def read_node(directory: Path) -> Found:
    """Read a disk as a starting node does. Raises `MisalignedError`, and the errors of `opened`."""
    with opened(directory) as (journal, path):
        if journal is None:
            raise MisalignedError(JOURNAL_MISSING)
        identity, log = read_journal(journal)
        machine = StateMachine(level=LOWEST_LEVEL)
        last = None  # index and term of the checkpoint's last entry
        if path is not None:
            machine, summary = read_checkpoint(path, identity.cluster_id)
            last = summary[:2]
    log, _ = align(log, last)
    return Found(identity, machine, log.base_term if last is None else last[1], log)
