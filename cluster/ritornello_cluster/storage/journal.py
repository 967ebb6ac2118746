"""The journal: the Raft log, term, vote, commit index and incarnation on disk.

The format has three layers. Each module documents its own layer:

| Module             | Content                                                                  |
| ------------------ | ------------------------------------------------------------------------ |
| `journal_files.py` | segment files of a fixed size, numbered without gaps                     |
| `segments.py`      | a segment: a header, then frames, numbered through all segments; each    |
|                    | frame has a checksum, and counts as a whole or not at all                |
| `records.py`       | a frame: records; a segment's first frame: the state without the entries |

`outline.py` checks that records are consistent. This module has the thread that writes.

Why not ...

* SQLite for the log: 80,000 operations a second instead of 135,000, and a p99 of 16 ms instead of 4
  (measured). SQLite pauses for its own checkpoints, and writes each page of an entry twice.
* RocksDB or LMDB: a log only needs appending, and truncation at both ends. A key-value store would
  need compaction, and a native dependency on every platform.
* mmap: a failed write is a signal, not an error that can be handled. A page fault stops the whole
  event loop. The order of writes to the disk is unknown.
* O_DIRECT: it avoids the copy in the page cache, but needs aligned memory, which costs a copy too.
* asynchronous I/O, to save waking the thread: `io_submit` blocks on a frozen file system, and
  containers usually forbid io_uring.
* O_DSYNC, or an eventfd to wake the loop: each saves under 2 % of the CPU time of a run (measured).
* one growing file: each fsync would also have to write the new file size.

There is one fsync at a time. Writes that arrive meanwhile share the next frame, so a busy disk gets
larger frames, not a longer queue.

The thread does all writes, because even a copy to the page cache can block: the kernel updates the
file's times, may have to read the page first, and holds all writers of a frozen file system.
Creating a segment would delay the writes, so a second thread does it. While there are no
writes, that thread also probes the disk, so that an idle node knows if its disk hangs.

A write that is too large for one frame uses several frames. Each frame is synced before the next is
written, and the caller is answered after the last. A crash may leave only the first records. No
record depends on a later record, and clients get their answers after the last frame, so no
acknowledged operation is lost.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import NamedTuple

from ritornello_cluster.histogram import Histogram
from ritornello_cluster.metrics import FSYNC_BUCKETS_S
from ritornello_cluster.storage.errors import ClosedError, DiskError, DiskFullError, StorageError
from ritornello_cluster.storage.journal_files import JournalFiles, JournalSettings, Recovered
from ritornello_cluster.storage.records import ENTRY_OVERHEAD_BYTES, TEXT_MAX_BYTES, Entry, Record

__all__ = ["Counters", "Journal", "JournalFiles", "JournalSettings", "Recovered"]

_log = logging.getLogger(__name__)

Then = Callable[[StorageError | None], None]


# Waiting writes share a frame up to about this size. Larger frames would not be more efficient.
JOIN_MAX_BYTES = 8 << 20
# Wait this long after a failure to create a spare segment.
UPKEEP_RETRY_S = 10.0
# Probe a disk that had no write for this long.
PROBE_S = 5.0
# After a write, check this often that the journal still exists.
PRESENCE_S = 0.1
# Wait this long before the next attempt to write to a full disk.
FULL_RETRY_S = 1.0
_SMALL_RECORD_BYTES = TEXT_MAX_BYTES + 32  # upper bound for all records except entries


@dataclass(slots=True)
class Counters:
    """Counts since the journal was opened. Read-only for callers."""

    writes: int = 0
    frames: int = 0
    bytes: int = 0
    fsyncs: int = 0
    fsync_s: Histogram = field(default_factory=lambda: Histogram(FSYNC_BUCKETS_S))


class _Write(NamedTuple):
    records: Sequence[Record]
    then: Then
    is_last: bool = False


class Journal:
    """Writes the journal. Call its methods on the event loop that created it.

    After a failure, all writes get the same error: a failed fsync leaves the content of the disk
    unknown, so the node must stop, and recover when it restarts. A full disk is not a failure:
    writes then wait for space. The queue has no limit, because it only refers to entries of the log
    in memory, which has a limit.
    """

    def __init__(
        self,
        files: JournalFiles,
        *,
        abort_gentle_create: Callable[[], None] | None = None,
        probe: Callable[[], None] = lambda: None,
    ) -> None:
        """`close` calls `abort_gentle_create`, so that it need not wait for a spare segment.

        `probe` blocks while the disk hangs.
        """
        self.counters = Counters()
        self._files = files
        self._abort_gentle_create = abort_gentle_create
        self._probe = probe

        self._probe_at_s: float | None = None  # when the current probe began
        self._present_at_s = -PRESENCE_S  # when the journal was last found on the disk

        self._join_max_bytes = min(JOIN_MAX_BYTES, files.payload_max_bytes)
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[_Write] = SimpleQueue()
        # A write that was taken from the queue, but did not fit into the last frame.
        self._postponed: _Write | None = None

        self._failure: StorageError | None = None  # the answer to all later writes
        self.full_error: DiskFullError | None = None  # the last error while writes wait for space
        self._is_closing = threading.Event()
        files.wait_for_space = self._wait_for_space

        self.waiting = 0  # the number of unanswered writes
        self._progress_at_s = 0.0  # time of the last answer, or of the first write after a pause
        self._closed: asyncio.Future[None] | None = None

        self._upkeep_queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self.upkeep_error: StorageError | None = None  # why the last spare segment failed
        self._upkeep_not_before_s = 0.0

        self._threads = [
            threading.Thread(target=self._run, name="journal", daemon=True),
            threading.Thread(target=self._run_upkeep, name="journal-upkeep", daemon=True),
        ]
        for thread in self._threads:
            thread.start()
        self._ask_for_upkeep()

    @property
    def size_bytes(self) -> int:
        """Size of all segments on disk."""
        return self._files.size_bytes

    @property
    def spare_bytes(self) -> int:
        """Size of the next spare segment."""
        return self._files.spare_bytes

    @property
    def segments(self) -> int:
        """Number of segments, without spare segments."""
        return len(self._files._old) + 1  # noqa: SLF001 - reading the length is atomic

    @property
    def stalled_s(self) -> float:
        """How long the disk has not responded while a write or a probe waits, otherwise 0.

        A full disk does not count, because a restart would not help.
        """
        since_s = self._probe_at_s
        if self.waiting:
            if self.full_error is not None:
                return 0.0
            since_s = min(since_s or self._progress_at_s, self._progress_at_s)
        return 0.0 if since_s is None else time.monotonic() - since_s

    def write(self, records: Sequence[Record], then: Then, *, is_last: bool = False) -> None:
        """Write records. `then` is called on the event loop when the records are durable.

        Does not wait for a disk. Writes are answered in order. A large write may need several
        frames, so a crash may leave its first records without the rest. The caller must not change
        `records` later. Only `close` sets `is_last`.
        """
        if self._closed is not None:
            self._loop.call_soon(then, ClosedError("the journal"))
            return

        if not self.waiting:
            self._progress_at_s = time.monotonic()
        self.waiting += 1
        self.counters.writes += 1
        self._queue.put(_Write(records, then, is_last))

    async def flush(self) -> None:
        """Wait until all earlier writes are durable. Raises an error if a write has failed."""
        await self._queue_flush(is_last=False)

    async def close(self) -> None:
        """Finish all writes, seal the journal, and end the threads.

        Raises an error if that fails. The files are closed in any case.
        """
        if self._closed is None:
            self._closed = self._queue_flush(is_last=True)
            self._is_closing.set()
        # Several callers may wait for this future, so a cancelled caller must not cancel it.
        try:
            await asyncio.shield(self._closed)
        finally:
            if self._closed.done():
                self._threads[0].join()  # does not block: the thread ends after its last answer

    def _queue_flush(self, *, is_last: bool) -> asyncio.Future[None]:
        """Queue an empty write. The future is done when all earlier writes are durable."""
        future: asyncio.Future[None] = self._loop.create_future()

        def answer(error: StorageError | None) -> None:
            if future.cancelled():
                return
            if error is None:
                future.set_result(None)
            else:
                future.set_exception(error)

        self.write((), answer, is_last=is_last)
        return future

    def _call_back(self, writes: Sequence[_Write], error: StorageError | None) -> None:
        self.waiting -= len(writes)
        self._progress_at_s = time.monotonic()
        for write in writes:
            try:
                write.then(error)
            except Exception as raised:  # noqa: BLE001 - the other callbacks must still be called
                self._loop.call_exception_handler(
                    {"message": "unexpected error in a journal callback", "exception": raised}
                )

    # In the journal's thread

    def _run(self) -> None:
        is_last = False
        while not is_last:
            writes, frames = self._next_writes()
            is_last = writes[-1].is_last
            for records in frames:
                if self._failure is None:
                    self._failure = self._write_frame(records)
            if is_last:
                self._failure = self._close_files() or self._failure

            try:
                self._loop.call_soon_threadsafe(self._call_back, writes, self._failure)
            except RuntimeError:
                break  # the loop is closed
        if not is_last:
            self._close_files()

    def _write_frame(self, records: Sequence[Record]) -> StorageError | None:
        files = self._files
        counters = self.counters
        try:
            files.append(records)
            if self.full_error is not None:
                self.full_error = None
                _log.warning("the journal resumed: the disk has space again")

            begin_s = time.perf_counter()
            files.sync()
            end_s = time.perf_counter()

            # Writes to a deleted or replaced file still succeed, so check for that regularly.
            if end_s - self._present_at_s >= PRESENCE_S:
                files.check_presence()
                self._present_at_s = end_s
        except StorageError as error:
            return error
        except Exception as error:  # noqa: BLE001 - all waiting writes must get the error
            failure = StorageError(f"the journal failed: {error!r}")
            failure.__cause__ = error
            return failure

        counters.fsync_s.observe(end_s - begin_s)
        counters.frames = files.frames
        counters.bytes = files.written_bytes
        counters.fsyncs += 1
        self._ask_for_upkeep()
        return None

    def _next_writes(self) -> tuple[list[_Write], list[Sequence[Record]]]:
        """Wait for a write. Returns the waiting writes that share a frame, and the frame's records.

        A write that is too large for one frame gets several frames. A flush gets none.
        """
        postponed, self._postponed = self._postponed, None
        first = postponed or self._queue.get()
        writes = [first]
        records = list(first.records)
        size_bytes = _size_bytes(records)

        while not writes[-1].is_last:
            try:
                write = self._queue.get_nowait()
            except Empty:
                break
            write_bytes = _size_bytes(write.records)
            if size_bytes + write_bytes > self._join_max_bytes:
                self._postponed = write
                break
            size_bytes += write_bytes
            writes.append(write)
            records += write.records

        # Several writes are joined only within the limit. So a larger size means one large write,
        # which may need several frames.
        if size_bytes > self._join_max_bytes:
            return writes, list(_runs(records, self._files.payload_max_bytes))
        return writes, [records] if records else []

    def _wait_for_space(self, error: DiskFullError) -> bool:
        """Wait before trying again to create a segment. Returns False when the journal closes."""
        if self.full_error is None:
            _log.error("the journal waits until the disk has space: %s", error)
        self.full_error = error
        return not self._is_closing.wait(FULL_RETRY_S)

    def _ask_for_upkeep(self) -> None:
        is_time = time.monotonic() >= self._upkeep_not_before_s
        if is_time and self._upkeep_queue.empty() and self._files.wants_reclaim:
            self._upkeep_queue.put(self._files.reclaim)

    def _close_files(self) -> StorageError | None:
        if self._abort_gentle_create is not None:
            self._abort_gentle_create()
        self._upkeep_queue.put(None)
        self._threads[1].join()
        try:
            self._files.close()
        except StorageError as error:
            return error
        return None

    # In the upkeep thread

    def _run_upkeep(self) -> None:
        while (work := self._next_upkeep()) is not None:
            try:
                work()
                self._note_upkeep(None)
            except ClosedError:
                pass  # The work was aborted, because the journal is being closed.
            except StorageError as error:
                # Retry later if the disk is full. After any other error, the next write fails.
                self._note_upkeep(error)
                self._upkeep_not_before_s = time.monotonic() + UPKEEP_RETRY_S

    def _next_upkeep(self) -> Callable[[], None] | None:
        """Wait for work. While the disk is full, try again even if no write asks for it."""
        while True:
            is_full = isinstance(self.upkeep_error, DiskFullError)
            write_count = self.counters.writes
            try:
                return self._upkeep_queue.get(timeout=UPKEEP_RETRY_S if is_full else PROBE_S)
            except Empty:
                if is_full:
                    return self._files.reclaim

            # There was no write meanwhile, so only a probe can show whether the disk hangs.
            if self.counters.writes == write_count:
                self._probe_at_s = time.monotonic()
                self._probe()
                self._probe_at_s = None

    def _note_upkeep(self, error: StorageError | None) -> None:
        """Record whether a spare segment could be created. Log only changes."""
        last_error, self.upkeep_error = self.upkeep_error, error
        if error is None:
            if last_error is not None:
                _log.warning("the journal has spare segments again")
        elif _kind(error) != _kind(last_error):
            _log.warning(
                "cannot create a spare segment for the journal; the node will need one soon: %s",
                error,
            )


def _runs(records: Sequence[Record], max_bytes: int) -> Iterator[Sequence[Record]]:
    """Split records into runs that fit into a frame. Larger records get their own runs."""
    begin = 0
    size_bytes = 0
    for end, record in enumerate(records):
        record_bytes = _size_bytes([record])
        if size_bytes + record_bytes > max_bytes and end > begin:
            yield records[begin:end]
            begin = end
            size_bytes = 0
        size_bytes += record_bytes
    if begin < len(records):
        yield records[begin:]


def _size_bytes(records: Sequence[Record]) -> int:
    """Upper bound for the size of the records in a frame."""
    size_bytes = 0
    for record in records:
        if type(record) is Entry:
            size_bytes += ENTRY_OVERHEAD_BYTES + len(record.command)
        else:
            size_bytes += _SMALL_RECORD_BYTES
    return size_bytes


def _kind(error: StorageError | None) -> tuple[type, int | None]:
    """Identify the kind of an error. Its text has a file name that differs each time."""
    return type(error), error.errno if isinstance(error, DiskError) else None
