"""Reads the parts of a damaged journal that are certainly correct.

Frames have checksums and numbers, so damaged and missing frames are detected. Entries after a gap
are only used if they certainly continue the entries before it.

This can be checked, because each segment contains the index and term of the last entry before the
segment: two logs that have an entry with the same index and term are identical up to that entry
(Ongaro's thesis, 3.5).
"""

import contextlib
import re

from ritornello_cluster.consensus.log import FIRST_INDEX
from ritornello_cluster.storage.disk import OsDirectory
from ritornello_cluster.storage.errors import DamagedError, StorageError
from ritornello_cluster.storage.records import (
    Base,
    Commit,
    Entry,
    Identity,
    Incarnation,
    MalformedError,
    Record,
    State,
    Truncate,
    Vote,
    decode,
)
from ritornello_cluster.storage.segments import SECTOR_BYTES, SegmentReader

_SEGMENT = re.compile(r"segment-([0-9]{16})")


class JournalScan:
    """The readable part of a journal."""

    def __init__(self, index: int, term: int) -> None:
        """Begin `log` with the entry that has this index and term."""
        # The starting entry, then the entries that are known to continue the log from there.
        self.log = [Entry(index, term, b"")]
        self.readable: list[tuple[int, int]] = []  # runs of entries, by their first and last index
        self.identity: Identity | None = None
        self.term = 0  # the highest known term
        self.last_index = 0  # the highest index in any record
        self.frames = 0
        self.is_sealed = False  # the node was stopped gracefully
        self.is_torn = False  # the last frame is incomplete
        self.problems: list[str] = []
        self._continues = False  # whether the next entry follows the last one of `log`
        self._next_frame = 0  # 0 if the previous segment is lost

    def lose(self, problem: str) -> None:
        """Report that records are lost, so that the next entry may not follow."""
        self.problems.append(problem)
        self._continues = False

    def lose_segment(self, problem: str) -> None:
        self.lose(problem)
        self._next_frame = 0

    def segment(self, reader: SegmentReader) -> None:
        """Read the frames of the next segment."""
        end = SECTOR_BYTES
        first_frame = reader.header.first_frame
        self._expect(first_frame, reader.path, end)
        self._next_frame = first_frame

        is_whole = True
        while (frame := reader.frame_after(end)) is not None:
            is_whole &= self._expect(frame.number, reader.path, end)
            self._next_frame = frame.number + 1
            end = frame.end
            self.frames += 1
            self.is_sealed = not frame.payload
            try:
                for record in decode(frame.payload):
                    self._add(record)
            except MalformedError as error:
                self.lose(f"{reader.path} at byte {frame.offset}: {error}")

        if self._next_frame == first_frame:
            self.lose(f"{reader.path}: all frames are unreadable")
        self.is_torn = is_whole and reader.is_torn_at(end)

    def _expect(self, number: int, path: str, offset: int) -> bool:
        """Whether a frame is the next one. Otherwise, reports the lost frames before it."""
        if self._next_frame in {0, number}:
            return True
        lost = max(number - self._next_frame, 1)
        self.lose(f"{path} at byte {offset}: {lost} frames are unreadable")
        return False

    def _add(self, record: Record | State) -> None:
        match record:
            case State():
                self.identity = self.identity or record.identity
                self.term = max(self.term, record.term)
                self.last_index = max(self.last_index, record.last_index)
                self._continue_after(record.last_index, record.last_term)
            case Entry(index, term, _):
                self.last_index = max(self.last_index, index)
                first = index
                if self.readable and self.readable[-1][1] == index - 1:
                    first, _ = self.readable.pop()
                self.readable.append((first, index))
                if self._continues and index == self.log[-1].index + 1:
                    self.log.append(record)
                else:
                    self._continue_after(index, term)
            case Truncate(from_index):
                if self._continues:
                    position = from_index - self.log[0].index
                    del self.log[max(position, 1) :]
                    self._continues = position > 0
            case Base(index, term, keeps):
                self.last_index = max(self.last_index, index)
                if not keeps:
                    self._continue_after(index, term)
            case Commit(index):
                self.last_index = max(self.last_index, index)
            case Vote(term, _):
                self.term = max(self.term, term)
            case Incarnation():
                pass

    def _continue_after(self, index: int, term: int) -> None:
        """The node's log ended with this entry: continue there if the entry is known."""
        position = index - self.log[0].index
        self._continues = 0 <= position < len(self.log) and self.log[position].term == term
        if self._continues:
            del self.log[position + 1 :]


def scan_journal(
    journal: OsDirectory | None, index: int = FIRST_INDEX, term: int = 0
) -> JournalScan:
    """Read all intact frames. By default, finds the entries from the first one on.

    Raises `StorageError` for errors other than damage.
    """
    scan = JournalScan(index, term)
    if journal is None:
        return scan

    previous = 0
    for name in journal.names():
        if (match := _SEGMENT.fullmatch(name)) is None:
            continue
        number = int(match[1])
        if previous and number != previous + 1:
            scan.lose_segment(f"segments {previous + 1} to {number - 1} are missing")
        previous = number

        try:
            with contextlib.closing(journal.open(name)) as file:
                reader = SegmentReader(file, checks_size=False)
        except StorageError as error:
            # Skip a segment that is damaged or on a failing disk. Other errors are not about data.
            if not (isinstance(error, DamagedError) or getattr(error, "is_failing", False)):
                raise
            scan.lose_segment(str(error))
            continue

        if file.size_bytes != reader.header.size_bytes:
            scan.problems.append(
                f"{file.path} has {file.size_bytes} bytes, not {reader.header.size_bytes}"
            )
        scan.segment(reader)
    return scan
