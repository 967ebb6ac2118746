"""Makes the first state of a new cluster from an old cluster's state, for `restore` and `recover`.

After the backup, the old cluster continued. Its clients may still have session ids, epochs,
revisions and log indexes from that time, which must not refer to something else in the new cluster.
So all these counters continue far above any value that the old cluster can have reached:

* the *index* of the log: clients that resume events of the old cluster get `resync`;
* *session ids*: no new session reuses an id that the old cluster gave out after the backup;
* *epochs*: holders of sessions of the old cluster get `lease_lost`, even if another session has the
  same key now;
* *revisions*: an `If-Match` from the old cluster fails.

Epochs and revisions also rise by a hash of the new cluster's id, so that two clusters from one
backup refuse each other's too.

At first, no session has a holder. Active sessions are stored as in a graceful shutdown: they are
due now, and the attempt does not count. The old consumers then hold nothing, and are removed.

The records of *proposers* are removed too. These records detect duplicate batches, but no batch can
arrive from the old cluster, because its id is different. If the records stayed, a new member could
be refused because its clock is behind the clock of an old node with the same id. Receipts of
idempotency keys stay, because the state still has the results of their requests.

The list of *members* is removed too: the new cluster makes its own.

Rows of the *history* are named by their place in the log, so they get new names too.

Time, policies, limits and terms stay the same. The result depends only on the backup and the new
id, so all members that one release restores from these are equal, and can start in any order.
"""

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from ritornello_cluster.offline.disk import HISTORY, JOURNAL, STATE
from ritornello_cluster.offline.errors import UnsuitableError
from ritornello_cluster.offline.history import History, write_history
from ritornello_cluster.storage.disk import OsDirectory, make_directory, sync_directory
from ritornello_cluster.storage.disk_id import identify
from ritornello_cluster.storage.errors import DiskError, StorageError
from ritornello_cluster.storage.journal_files import JournalFiles, JournalSettings
from ritornello_cluster.storage.records import Base, Identity, Vote
from ritornello_cluster.storage.state_file import StateFile, Summary, receive
from ritornello_state import FIELDS, Cause, Failure, Item, Phase, StateMachine, encode, encode_batch
from ritornello_state.checkpoints import layout
from ritornello_state.levels import SERVED_LEVEL
from ritornello_state.limits import COUNTER_MAX, MIB, SEQUENCE_MAX
from ritornello_state.operations import Store
from ritornello_state.records import (
    ANSWERS,
    CHECK,
    CONSUMER,
    DELETION,
    META,
    PULSE,
    SESSION,
    WINDOW,
    WORKER,
    Session,
    Theme,
)

# Enough for eleven years with 3,000 batches per second, a higher rate than disks can sync.
INDEX_STEP = 2**40
# Enough for 25,000 new sessions per second for a month. Since ids have 48 bits, a cluster can be
# restored 4,000 times.
SESSION_STEP = 2**36
# For each session, enough for a thousand changes per second for fifty days.
EPOCH_STEP = 2**32
REVISION_STEP = 2**32
# After 4,000 restores, the counters are still below 2**53, so JavaScript reads them exactly.
_OFFSET_BYTES = 5

REASON = "restored from a backup"

_STORES_A_BATCH = 256
_UNFINISHED = "journal.restoring"
# A new volume and macOS' Finder create these names, so a directory with them counts as empty.
_IGNORED_NAMES = frozenset(("lost+found", ".DS_Store"))

_FORGOTTEN = frozenset((CONSUMER, WINDOW, ANSWERS, WORKER, PULSE, DELETION, CHECK))
_COUNTERS = {
    META: {"last_session_id": SESSION_STEP, "key_epoch": EPOCH_STEP},
    SESSION: {"epoch": EPOCH_STEP, "revision": REVISION_STEP},
}


# The state


def release_all(machine: StateMachine, reason: str = REASON) -> int:
    """Store all active sessions, as in a graceful shutdown. Returns their number."""
    active = sorted(
        (session.session_id, session.epoch)
        for session in machine.sessions()
        if session.phase is Phase.ACTIVE
    )
    limits = machine.limits
    page = min(_STORES_A_BATCH, limits.batch_operations)
    reason = reason[: limits.reason_chars]
    # A new proposer could exceed the limit for proposers.
    proposer = next(machine.proposers(), "restore")
    for sequence, start in enumerate(range(0, len(active), page)):
        operations = [
            encode(Store(session_id, epoch, cause=Cause.SHUTDOWN, reason=reason))
            for session_id, epoch in active[start : start + page]
        ]
        # Use the highest possible incarnation, since batches of a lower incarnation may be refused.
        batch = encode_batch(proposer, SEQUENCE_MAX, sequence, machine.term, operations)
        applied = machine.apply(machine.applied_index + 1, batch)
        failures = [outcome for outcome in applied.results if isinstance(outcome, Failure)]
        failure = applied.failure or next(iter(failures), None)
        if failure is not None:
            raise UnsuitableError(f"cannot store the active sessions: {failure}")
    return len(active)


def offset_of(cluster_id: str) -> int:
    """What a new cluster adds to epochs and revisions, besides their steps."""
    return int.from_bytes(hashlib.sha256(cluster_id.encode()).digest()[:_OFFSET_BYTES])


def reborn(pieces: Iterable[list[Item]], begin_index: int, offset: int) -> Iterator[list[Item]]:
    """Convert the capture of a state without active sessions to that of a new cluster.

    The new log begins at `begin_index`. Raises `UnsuitableError`.
    """
    digest = 0
    for piece in pieces:
        records = (record for record in piece if record.kind not in _FORGOTTEN)
        changed = [_raise_counters(record, begin_index, offset) for record in records]
        digest += digest_of(changed)
        yield changed
    yield [Item(CHECK, 0, (digest & layout.DIGEST_MASK, begin_index))]


def _raise_counters(item: Item, begin_index: int, offset: int) -> Item:
    """Raise the counters of an item above those of the old cluster. Raises `UnsuitableError`."""
    steps = _COUNTERS.get(item.kind)
    if steps is None:
        return item
    # Not strict, because META may have one more field: the members of the old cluster.
    fields = dict(zip(FIELDS[item.kind], item.fields or (), strict=False))
    for name, step in steps.items():
        # Session ids get a random offset later, with the first list of members.
        fields[name] += step if name == "last_session_id" else step + offset
        if fields[name] > SEQUENCE_MAX:
            raise UnsuitableError(f"{name} is too high to continue above that of the old cluster")
    if item.kind == META:
        fields["applied_index"] = begin_index
        if fields["last_session_id"] > COUNTER_MAX:
            raise UnsuitableError("too few session ids are left to continue above the old ones")
    return item._replace(fields=tuple(fields.values()))


def digest_of(items: Iterable[Item]) -> int:
    """The digest of a state with these items: the sum of their digests."""
    digest = 0
    for item in items:
        fields = item.fields or ()
        if item.kind == META:
            digest += layout.digest_of(item)
        elif item.kind == SESSION:
            # The digest of a session does not depend on its other attributes.
            digest += layout.digest(Session(0, Theme(0, 0), None, [*item.chunks], 0, 0, 0), fields)
        else:
            digest += layout.digest_of_fields(item.kind, fields)
    return digest & layout.DIGEST_MASK


def write_checkpoint(
    path: Path, cluster_id: str, pieces: Iterable[list[Item]], index: int, term: int
) -> None:
    """Write a checkpoint, without checking it. Raises `StorageError`."""
    with contextlib.closing(StateFile.create(os.fspath(path), cluster_id)) as file:
        file.begin()
        for piece in pieces:
            file.put(piece)
        file.commit(index, term)


def write_state(
    path: Path, cluster_id: str, pieces: Iterable[list[Item]], index: int, term: int
) -> tuple[StateMachine, Summary]:
    """Write a checkpoint, and load it again to check it. Raises `StorageError`."""
    write_checkpoint(path, cluster_id, pieces, index, term)
    return receive(os.fspath(path), cluster_id)


# The directory


def check_empty(directory: Path) -> None:
    """Raise `UnsuitableError` unless a directory is empty or missing.

    Raises `LockedError` if it belongs to a running node, and `DiskError` if it cannot be read.
    """
    try:
        names = sorted({path.name for path in directory.iterdir()} - _IGNORED_NAMES)
    except FileNotFoundError:
        return
    except OSError as error:
        raise DiskError.of(os.fspath(directory), "list", error) from error
    if names:
        with contextlib.suppress(DiskError):
            OsDirectory(os.fspath(directory / JOURNAL), is_read_only=True).close()
        shown = ", ".join(names[:3]) + (", ..." if len(names) > 3 else "")  # noqa: PLR2004
        raise UnsuitableError(
            f"{directory} is not empty (it has {shown}); use another directory, or move "
            "these files away"
        )


def make_member(
    directory: Path,
    identity: Identity,
    machine: StateMachine,
    term: int,
    index: int,
    history: History | None = None,
) -> StateMachine:
    """Write the data of a new cluster's member, from a state without active sessions.

    `index` and `term` are the highest known values in the old log. Returns the new state. Raises
    `StorageError` and `UnsuitableError`, and then removes all files. If the process is killed, a
    node refuses to start with the unfinished files, because the checkpoint is missing.
    """
    check_empty(directory)
    did_exist = directory.exists()
    make_directory(os.fspath(directory))

    try:
        begin_index = max(index, machine.applied_index) + INDEX_STEP
        unfinished = directory / _UNFINISHED
        disk_id = _make_journal(unfinished, identity, begin_index, term)
        unfinished.rename(directory / JOURNAL)
        sync_directory(os.fspath(directory))

        if history is not None:
            owner = f"{identity.cluster_id}/{disk_id}"
            try:
                write_history(directory / HISTORY, owner, history, begin_index)
            except StorageError as error:
                history.leave_out(error)
                for path in directory.glob(f"{HISTORY}*"):
                    path.unlink()

        machine.raise_level(SERVED_LEVEL)
        offset = offset_of(identity.cluster_id)
        pieces = reborn(machine.capture_everything().pieces(), begin_index, offset)
        state, _ = write_state(directory / STATE, identity.cluster_id, pieces, begin_index, term)
        sync_directory(os.fspath(directory))
    except BaseException as error:
        _remove(directory, is_all=not did_exist)
        if isinstance(error, OSError):
            raise DiskError.of(os.fspath(directory), "write", error) from error
        raise
    return state


def _make_journal(directory: Path, identity: Identity, index: int, term: int) -> int:
    """Make an empty journal that continues after a checkpoint. Returns the new id of its disk."""
    make_directory(os.fspath(directory))
    with OsDirectory(os.fspath(directory)) as opened:
        disk = identify(opened, has_journal=False)
        settings = JournalSettings(segment_bytes=MIB)
        files, _ = JournalFiles.open(opened, identity, settings)
        with contextlib.closing(files):
            files.append([Vote(term, None), Base(index, term)])
            files.sync()
    return disk.disk_id


def _remove(directory: Path, *, is_all: bool) -> None:
    """Remove the files of `make_member`. Ignores errors, so that the original error is raised."""
    for name in (JOURNAL, _UNFINISHED):
        shutil.rmtree(directory / name, ignore_errors=True)
    for path in (*directory.glob(f"{STATE}*"), *directory.glob(f"{HISTORY}*")):
        with contextlib.suppress(OSError):
            path.unlink()
    if is_all:
        with contextlib.suppress(OSError):
            directory.rmdir()
