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
* one growing file: each fsync would also have to write the new file size.

There is one fsync at a time. Writes that arrive meanwhile share the next frame, so a busy disk gets
larger frames, not a longer queue.

The event loop writes frames of up to `LOOP_MAX_BYTES`, because waking a thread costs more than the
write. The kernel syncs (`kernel_sync.py`) while the event loop goes on, so a slow or hanging disk
does not stop it. Only the copy to the page cache can: the kernel may delay it if too many pages
wait for the disk. If a copy takes longer than `LOOP_WRITE_S`, or the kernel cannot sync by itself,
a thread syncs, and writes all frames of the next `SLOW_DISK_S`.

The thread also writes larger frames, and frames that need a new segment. Creating a segment would
delay the writes, so a second thread does it.

A write that is too large for one frame uses several frames. Each frame is synced before the next is
written, and the caller is answered after the last. A crash may leave only the first records. No
record depends on a later record, and clients get their answers after the last frame, so no
acknowledged operation is lost.
"""

import asyncio
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import NamedTuple

from ritornello_cluster.histogram import Histogram
from ritornello_cluster.storage.errors import (
    ClosedError,
    DiskError,
    DiskFullError,
    StorageError,
)
from ritornello_cluster.storage.journal_files import JournalFiles, JournalSettings, Recovered
from ritornello_cluster.storage.records import ENTRY_OVERHEAD_BYTES, TEXT_MAX_BYTES, Entry, Record

__all__ = ["Counters", "Journal", "JournalFiles", "JournalSettings", "Recovered"]

_log = logging.getLogger(__name__)

Then = Callable[[StorageError | None], None]

# Upper bounds of the histogram's buckets. One more bucket has all larger values.
FSYNC_BUCKETS_S = (
    0.000_05,
    0.000_1,
    0.000_25,
    0.000_5,
    0.001,
    0.002_5,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
)

# Waiting writes share a frame up to about this size. Larger frames would not be more efficient.
JOIN_MAX_BYTES = 8 << 20
# The event loop writes frames up to about this size.
LOOP_MAX_BYTES = 128 << 10
# If a write blocks the event loop for this long, it writes nothing for `SLOW_DISK_S`.
LOOP_WRITE_S = 0.005
SLOW_DISK_S = 0.25
# Wait this long after a failure to create a spare segment.
UPKEEP_RETRY_S = 10.0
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
        join_max_bytes: int = JOIN_MAX_BYTES,
        abort_gentle_create: Callable[[], None] | None = None,
    ) -> None:
        """`close` calls `abort_gentle_create`, so that it need not wait for a spare segment."""
        self.counters = Counters()
        self._files = files
        self._abort_gentle_create = abort_gentle_create
        self._join_max_bytes = min(join_max_bytes, files.payload_max_bytes)
        self._loop_max_bytes = min(LOOP_MAX_BYTES, files.payload_max_bytes)
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[_Write] = SimpleQueue()
        # Taken from the queue, but did not fit into the last frame.
        self._postponed: _Write | None = None
        self._waiting: list[_Write] = []  # for the next frame of the event loop
        self._syncing: list[_Write] = []  # in the last frame of the event loop
        self._bell = -1  # becomes readable when that frame is durable
        if sys.platform == "linux":
            self._bell = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            self._loop.add_reader(self._bell, self._end)
        self._in_thread = 0  # number of unanswered writes that the thread has
        self._thread_until_s = 0.0  # the thread has all writes before this time
        self._begun_s = 0.0  # when the sync of the last frame began, until that frame is durable
        self._failure: StorageError | None = None  # the answer to all later writes
        self._full_error: DiskFullError | None = None
        self._is_closing = threading.Event()
        files.wait_for_space = self._wait_for_space
        self._unanswered = 0
        self._progress_at_s = 0.0  # time of the last answer, or of the first write after a pause
        self._closed: asyncio.Future[None] | None = None
        self._upkeep_queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._upkeep_error: StorageError | None = None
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
    def waiting(self) -> int:
        """Number of unanswered writes."""
        return self._unanswered

    @property
    def stalled_s(self) -> float:
        """How long the disk has not responded while a write waits, otherwise 0.

        A full disk does not count, because a restart would not help.
        """
        if not self._unanswered or self._full_error is not None:
            return 0.0
        return time.monotonic() - self._progress_at_s

    @property
    def full_error(self) -> DiskFullError | None:
        """The last error while writes wait for space on the disk, otherwise None."""
        return self._full_error

    @property
    def upkeep_error(self) -> StorageError | None:
        """Why the last attempt to create a spare segment failed, or None."""
        return self._upkeep_error

    def write(self, records: Sequence[Record], then: Then, *, is_last: bool = False) -> None:
        """Write records. `then` is called on the event loop when the records are durable.

        Does not wait for a sync. Writes are answered in order. A large write may need several
        frames, so a crash may leave its first records without the rest. The caller must not change
        `records` later. Only `close` sets `is_last`.
        """
        if self._closed is not None:
            self._loop.call_soon(then, ClosedError("the journal"))
            return
        if not self._unanswered:
            self._progress_at_s = time.monotonic()
        self._unanswered += 1
        self.counters.writes += 1
        write = _Write(records, then, is_last)
        if self._in_thread or time.monotonic() < self._thread_until_s:
            self._in_thread += 1
            self._queue.put(write)
            return
        self._waiting.append(write)
        if len(self._waiting) == 1 and not self._syncing:
            self._begin()

    async def flush(self) -> None:
        """Wait until all earlier writes are durable. Raises an error if a write has failed."""
        await self._ask(is_last=False)

    async def close(self) -> None:
        """Finish all writes, seal the journal, and end the threads.

        Raises an error if that fails. The files are closed in any case.
        """
        if self._closed is None:
            self._closed = self._ask(is_last=True)
            self._closed.add_done_callback(self._close_bell)
            self._is_closing.set()
        # A cancelled caller must not cancel the others.
        try:
            await asyncio.shield(self._closed)
        finally:
            if self._closed.done():
                self._threads[0].join()  # does not block: the thread ends after its last answer

    def _close_bell(self, _closed: object) -> None:
        if self._bell >= 0:
            self._loop.remove_reader(self._bell)
            os.close(self._bell)

    def _ask(self, *, is_last: bool) -> asyncio.Future[None]:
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
        self._unanswered -= len(writes)
        self._progress_at_s = time.monotonic()
        for write in writes:
            try:
                write.then(error)
            except Exception as raised:  # noqa: BLE001 - the other callbacks must still be called
                self._loop.call_exception_handler(
                    {"message": "unexpected error in a journal callback", "exception": raised}
                )

    # In the event loop

    def _begin(self) -> None:
        """Write the waiting records, and begin to sync them. Or let the thread do it."""
        writes, self._waiting = self._waiting, []
        records = writes[0].records
        if len(writes) > 1:
            records = [record for write in writes for record in write.records]
        size_bytes = _size_bytes(records)
        if (
            not records
            or writes[-1].is_last
            or size_bytes > self._loop_max_bytes
            or not self._files.has_room(size_bytes)
        ):
            self._hand_over(writes)
            return
        begin_s = time.perf_counter()
        self._attempt(self._append, records)
        if self._failure is not None:
            self._hand_over(writes)  # which answers later, and in order
        elif self._begun_s - begin_s < LOOP_WRITE_S and self._files.begin_sync(self._bell):
            self._syncing = writes
        else:
            self._thread_until_s = time.monotonic() + SLOW_DISK_S
            self._hand_over([write._replace(records=()) for write in writes])

    def _end(self) -> None:
        """Answer the writes whose frame the kernel has synced."""
        if sys.platform == "linux":
            os.eventfd_read(self._bell)
        self._attempt(self._sync)
        writes, self._syncing = self._syncing, []
        has_more = bool(self._waiting)  # otherwise the next write calls `_begin`
        self._call_back(writes, self._failure)
        if has_more:
            self._loop.call_soon(self._begin)

    def _hand_over(self, writes: Sequence[_Write]) -> None:
        self._in_thread += len(writes)
        for write in writes:
            self._queue.put(write)

    def _thread_has_written(self, writes: Sequence[_Write], error: StorageError | None) -> None:
        self._in_thread -= len(writes)
        self._call_back(writes, error)

    # In the journal's thread, or in the event loop while the thread has nothing to do

    def _attempt(self, step: Callable[..., None], *arguments: object) -> None:
        """Do a step, unless an earlier one has failed. Remembers its failure."""
        if self._failure is not None:
            return
        try:
            step(*arguments)
        except StorageError as error:
            self._failure = error
        except Exception as error:  # noqa: BLE001 - all waiting writes get it
            self._failure = StorageError(f"the journal failed: {error!r}")
            self._failure.__cause__ = error

    def _append(self, records: Sequence[Record]) -> None:
        self._files.append(records)
        self._begun_s = time.perf_counter()
        if self._full_error is not None:
            self._full_error = None
            _log.warning("the disk has space again, so the journal continues")

    def _sync(self) -> None:
        files, counters = self._files, self.counters
        files.sync()
        counters.fsync_s.observe(time.perf_counter() - self._begun_s)
        self._begun_s = 0.0
        counters.frames = files.frames
        counters.bytes = files.written_bytes
        counters.fsyncs += 1
        self._ask_for_upkeep()

    # In the journal's thread

    def _run(self) -> None:
        is_last = False
        while not is_last:
            writes, frames = self._next_writes()
            is_last = writes[-1].is_last
            for records in frames:
                if records:
                    self._attempt(self._append, records)
                self._attempt(self._sync)
            if is_last:
                self._failure = self._close_files() or self._failure
            try:
                self._loop.call_soon_threadsafe(self._thread_has_written, writes, self._failure)
            except RuntimeError:
                break  # the loop is closed
        if not is_last:
            self._close_files()

    def _next_writes(self) -> tuple[list[_Write], list[Sequence[Record]]]:
        """Wait for a write. Returns the waiting writes that share a frame, and the frame's records.

        A write that is too large for one frame gets several frames. A flush gets none. The first
        frame is without records if the event loop has written it, and has not synced it.
        """
        held, self._postponed = self._postponed, None
        first = held or self._queue.get()
        writes, records = [first], list(first.records)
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
        frames: list[Sequence[Record]] = [()] if self._begun_s else []
        if size_bytes > self._join_max_bytes:
            frames += _runs(records, self._files.payload_max_bytes)
        elif records:
            frames.append(records)
        return writes, frames

    def _wait_for_space(self, error: DiskFullError) -> bool:
        """Wait before trying again to create a segment. Returns False when the journal closes."""
        if self._full_error is None:
            _log.error("the journal waits until the disk has space: %s", error)
        self._full_error = error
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
                pass  # aborted, because the journal is being closed
            except StorageError as error:
                # Retry later if the disk is full. After any other error, the next write fails.
                self._note_upkeep(error)
                self._upkeep_not_before_s = time.monotonic() + UPKEEP_RETRY_S

    def _next_upkeep(self) -> Callable[[], None] | None:
        """Wait for work. While the disk is full, try again even if no write asks for it."""
        is_full = isinstance(self._upkeep_error, DiskFullError)
        try:
            return self._upkeep_queue.get(timeout=UPKEEP_RETRY_S if is_full else None)
        except Empty:
            return self._files.reclaim

    def _note_upkeep(self, error: StorageError | None) -> None:
        """Record whether a spare segment could be created. Log only changes."""
        before, self._upkeep_error = self._upkeep_error, error
        if error is None:
            if before is not None:
                _log.warning("the journal has spare segments again")
        elif _kind(error) != _kind(before):
            _log.warning(
                "cannot create a spare segment for the journal; the node will need one soon: %s",
                error,
            )


def _runs(records: Sequence[Record], max_bytes: int) -> Iterator[Sequence[Record]]:
    """Split records into runs that fit into a frame. Larger records get their own runs."""
    begin = size_bytes = 0
    for end, record in enumerate(records):
        record_bytes = _size_bytes([record])
        if size_bytes + record_bytes > max_bytes and end > begin:
            yield records[begin:end]
            begin, size_bytes = end, 0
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
