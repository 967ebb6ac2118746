"""Runs the checkpoint in a thread, so that the event loop never waits for its disk.

The thread does one job at a time, in order, and calls back on the loop. While a transaction is
open, copies wait. The queue is not limited: the caller should wait for each answer before it sends
the next piece.

Long jobs hardly delay the loop: SQLite releases the interpreter's lock, and Python switches threads
at least every `sys.getswitchinterval()`. A garbage collection cannot be interrupted, so there is
none while a state is loaded.
"""

import asyncio
import contextlib
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple

from ritornello_cluster.storage.disk import OsFile
from ritornello_cluster.storage.errors import (
    ClosedError,
    DamagedError,
    DiskError,
    StorageError,
    TooLargeError,
    disk_errors,
)
from ritornello_cluster.storage.ownership import STATE_COPY
from ritornello_cluster.storage.state_file import StateFile, Summary, file_digest, receive
from ritornello_state import Item, StateMachine

_log = logging.getLogger(__name__)

_COPY = ".copy-"
_ARRIVAL = ".arrival-"

Done = Callable[[StorageError | None], None]


class _Job(NamedTuple):
    work: Callable[[], Any]
    then: Callable[[Any], None]
    is_copy: bool = False


class CheckpointThread:
    """A `StateFile` and its thread, as a `checkpoints.Store`. No other code may use the file.

    `then` is called once, on the loop, with the result or a `StorageError`. For an unexpected
    exception, the error has that exception as its cause.
    """

    def __init__(self, file: StateFile, loop: asyncio.AbstractEventLoop) -> None:
        self.path = file.path
        self._file = file
        self._loop = loop

        self._jobs: SimpleQueue[_Job] = SimpleQueue()
        self._postponed: deque[_Job] = deque()  # copies that wait for the end of a transaction
        self.copies: set[CheckpointCopy] = set()  # not released yet; used by the thread only
        self._number = 0  # counts copies and arrivals, for their file names
        self._is_closing = False  # set on the loop, read by the thread
        self._is_closed = False  # set by the thread

        # A daemon, so that the process can end without `close`, which is as safe as a crash.
        self._thread = threading.Thread(target=self._run, name="checkpoint", daemon=True)
        self._thread.start()

    @property
    def index(self) -> int:
        return self._file.applied_index

    def begin(self, then: Done) -> None:
        self.ask(self._file.begin, then)

    def put(self, items: Sequence[Item], then: Done) -> None:
        self.ask(lambda: self._file.put(items), then)

    def commit(self, index: int, term: int, then: Done) -> None:
        self.ask(lambda: self._file.commit(index, term), then)

    def rollback(self, then: Done) -> None:
        self.ask(self._file.rollback, then)

    def copy(self, then: Callable[[CheckpointCopy | StorageError], None]) -> None:
        """Copy the checkpoint, to send it to another member."""
        self._number += 1
        path = f"{self.path}{_COPY}{self._number}"
        self.ask(lambda: CheckpointCopy(self, self._file, path), then, is_copy=True)

    def scrub(self, then: Done) -> None:
        """Replace the checkpoint with a copy, which has no erased data."""
        path = f"{self.path}{_COPY}scrubbed"

        def work() -> None:
            self._file.copy(path)
            try:
                self._file.replace(path)
            except StorageError:
                self._file.close()  # the new name may not be durable, so no checkpoint may follow
                raise

        self.ask(work, then, is_copy=True)

    def load(self, path: str) -> tuple[StateMachine, Summary]:
        """Load a received copy, which also checks it completely. Called in the thread."""
        self._check_not_closing()
        return receive(path, self._file.cluster_id, self._check_not_closing)

    def install(self, path: str, then: Done) -> None:
        """Replace the checkpoint with a verified copy. Rolls back an open transaction."""
        self.ask(lambda: self._file.replace(path), then)

    def begin_arrival(self, size_bytes: int) -> CheckpointArrival:
        self._number += 1
        return CheckpointArrival(self, f"{self.path}{_ARRIVAL}{self._number}", size_bytes)

    def close(self, then: Done) -> None:
        """End the thread after all earlier jobs. Aborts the loading of a received copy."""
        self._is_closing = True
        self.ask(self._close, then)

    def ask(
        self, work: Callable[[], Any], then: Callable[[Any], None], *, is_copy: bool = False
    ) -> None:
        """Run `work` in the thread, after all earlier jobs. A copy also waits for a transaction."""
        if self._is_closed:
            self._loop.call_soon(then, ClosedError(self.path))
        else:
            self._jobs.put(_Job(work, then, is_copy))

    # In the thread

    def _run(self) -> None:
        self._remove_old_copies()
        while not self._is_closed:
            job = self._jobs.get()
            if job.is_copy and self._file.is_writing:
                self._postponed.append(job)
            else:
                self._do(job)
            while self._postponed and not self._file.is_writing:
                self._do(self._postponed.popleft())
        while not self._jobs.empty():
            self._answer(self._jobs.get().then, ClosedError(self.path))

    def _do(self, job: _Job) -> None:
        try:
            answer = job.work()
        except StorageError as error:
            answer = error
        except Exception as error:  # noqa: BLE001 - see below
            # A defect, or out of memory. The caller must get an answer: without one, the node would
            # never write another checkpoint, and never truncate its log.
            _log.exception("unexpected error in the thread of the checkpoint at %s", self.path)
            answer = StorageError(f"{self.path}: {error!r}")
            answer.__cause__ = error
        self._answer(job.then, answer)

    def _answer(self, then: Callable[[Any], None], answer: object) -> None:
        try:
            self._loop.call_soon_threadsafe(then, answer)
        except RuntimeError:  # the loop is closed
            _log.warning(
                "the event loop closed before the checkpoint at %s could respond: %r",
                self.path,
                answer,
            )

    def _close(self) -> None:
        self._is_closed = True
        try:
            self._file.close()
        finally:
            for job in self._postponed:
                self._answer(job.then, ClosedError(self.path))
            self._postponed.clear()
            # Close the remaining copies here, because `release` would need this thread, which ends.
            for copy in list(self.copies):
                copy.close()

    def _check_not_closing(self) -> None:
        if self._is_closing:
            raise ClosedError(self.path)

    def _remove_old_copies(self) -> None:
        """Remove copies that a killed process left behind."""
        try:
            for other in Path(self.path).parent.iterdir():
                if STATE_COPY.fullmatch(other.name):
                    other.unlink()
        except OSError as error:
            _log.warning("cannot remove old copies of %s: %s", self.path, error)


class CheckpointCopy:
    """A copy of the checkpoint. Its file is unlinked, so that it disappears with the process."""

    def __init__(self, thread: CheckpointThread, file: StateFile, path: str) -> None:
        self._thread = thread
        self._path = path
        self._descriptor = -1
        self.index = file.applied_index
        self.term = file.applied_term

        file.copy(path)
        try:
            self.digest = file_digest(path)
            self._descriptor = os.open(path, os.O_RDONLY)
            self.size_bytes = os.fstat(self._descriptor).st_size
            Path(path).unlink()
        except BaseException as error:
            # Free the space: the copy is as large as the checkpoint.
            self.close()
            with contextlib.suppress(OSError):  # the first error matters more
                Path(path).unlink(missing_ok=True)
            if isinstance(error, OSError):
                raise DiskError.of(path, "read", error) from error
            raise
        thread.copies.add(self)

    def read(self, offset: int, size: int, then: Callable[[bytes | StorageError], None]) -> None:
        self._thread.ask(lambda: self._read(offset, size), then)

    def release(self) -> None:
        self._thread.ask(self.close, _log_failure)

    def close(self) -> None:
        """Delete the copy. Called in the thread. Closing twice does nothing."""
        self._thread.copies.discard(self)
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _read(self, offset: int, size: int) -> bytes:
        if self._descriptor < 0:
            raise ClosedError(self._path)
        with disk_errors(self._path, "read"):
            data = os.pread(self._descriptor, size, offset)
        if len(data) != size:
            raise DamagedError(self._path, f"expected {size} bytes, got {len(data)}", offset)
        return data


class CheckpointArrival:
    """A copy of another member's checkpoint, received in pieces, in any order."""

    def __init__(self, thread: CheckpointThread, path: str, size_bytes: int) -> None:
        self._thread = thread
        self._path = path
        self._size_bytes = size_bytes
        self._file: OsFile | None = None  # created for the first piece
        self._is_over = False

    def write(self, offset: int, data: bytes, then: Done) -> None:
        self._thread.ask(lambda: self._write(offset, data), then)

    def verify(
        self, digest: bytes, then: Callable[[tuple[StateMachine, int, int] | StorageError], None]
    ) -> None:
        self._thread.ask(lambda: self._verify(digest), then)

    def install(self, then: Done) -> None:
        self._thread.install(self._path, then)

    def discard(self) -> None:
        self._thread.ask(self._discard, _log_failure)

    def _write(self, offset: int, data: bytes) -> None:
        if self._is_over:
            raise ClosedError(self._path)
        if offset < 0 or offset + len(data) > self._size_bytes:
            raise TooLargeError("a copy of a checkpoint", offset + len(data), self._size_bytes)
        if self._file is None:
            with disk_errors(self._path, "write"):
                descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            self._file = OsFile(self._path, descriptor, self._size_bytes)
        self._file.write(offset, [data])

    def _verify(self, digest: bytes) -> tuple[StateMachine, int, int]:
        self._close()
        if file_digest(self._path) != digest:
            raise DamagedError(self._path, "its digest differs from that of the sent file")
        machine, summary = self._thread.load(self._path)
        return machine, summary.applied_index, summary.applied_term

    def _discard(self) -> None:
        self._is_over = True
        self._close()
        with disk_errors(self._path, "remove"):
            Path(self._path).unlink(missing_ok=True)  # missing if nothing arrived, or after install

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()


def _log_failure(error: StorageError | None) -> None:
    if error is not None and not isinstance(error, ClosedError):
        _log.warning("cannot remove a copy of a checkpoint: %s", error)
