"""Tracks the changes of all records, for checkpoints, snapshots, the digest and transactions.

* A *checkpoint* needs the records that changed since the previous checkpoint.
  `ChangeTracker.capture` returns these records in pieces, while the machine applies more batches. A
  record that changes before it was read is copied first (copy on write), so a capture is the state
  at one moment. A session that was created and removed between two captures is in neither capture.
* A *snapshot* for a lagging follower needs all records, also in pieces.
* The *digest* needs the records that changed since it was last computed.
* *Packing* needs the records that have not changed since a checkpoint stored them.
* A *transaction* needs the earlier fields of the records that it changes, for a rollback.

Before a record changes, its mark is compared with the tracker's. If the marks are equal, the record
is already known as changed for all these purposes. The tracker's mark rises when a capture, a
digest or a transaction starts. So in most cases, a change costs only this comparison.

The state's digest is the sum of the digests of its records (a multiset hash, Bellare and Micciancio
1997, AdHash), so only changed records are hashed again. The digest detects accidents, not attacks.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from ritornello_state.checkpoints import layout
from ritornello_state.checkpoints.layout import DIGEST_MASK, Item
from ritornello_state.records import CHECK, NEVER, Record, Session

PIECE_BYTES: Final = 1 << 20


class Undo(NamedTuple):
    """The earlier fields of a record that a transaction changed."""

    record: Record
    before: tuple[Any, ...] | None  # None: the transaction created the record
    chunk_count: int
    dirty: bool  # whether the record had already changed since the last checkpoint
    is_removal: bool = False


class Capture:
    """The whole state, or its changes, as of `ChangeTracker.capture`. Read once, in pieces.

    The order of the items is: META; deletions; records by kind; CHECK, with the digest of the state
    at that moment. Only one capture can be open. A capture ends with `commit` or `abandon`. A
    capture of the whole state also ends when everything was read.
    """

    def __init__(
        self,
        change_tracker: ChangeTracker,
        header: Item,
        deleted: dict[Record, None],
        pending: list[dict[Record, None]] | None,
        records: list[Iterable[Record]],
    ) -> None:
        self.number = change_tracker.capture_count
        self.finished = False
        self._is_whole = pending is None
        self._is_read = False

        self._change_tracker = change_tracker
        self._header = header
        self._deleted = deleted
        self._pending = pending or []  # by kind
        self._records = records  # by kind
        self._rescued: list[list[Item]] = [[] for _ in records]  # by kind

        self._digest = change_tracker.known_digest + layout.digest_of(header)
        self._items = self._in_order()

    def wants(self, record: Record) -> bool:
        """Whether the record is part of the capture and was not copied yet."""
        return record.captured != self.number and (
            self._is_whole or record in self._pending[record.kind]
        )

    def rescue(self, record: Record) -> None:
        """Copy a record before it changes."""
        self._rescued[record.kind].append(self._take(record))

    def update_digest(self, change: int) -> None:
        """Correct the sum of digests, because an outdated digest was part of it until now.

        The record itself has not changed since the capture began.
        """
        self._digest += change

    def next_piece(self, size_bytes: int = PIECE_BYTES) -> list[Item]:
        """Read about `size_bytes` of items, but at least one. Returns an empty list at the end."""
        piece: list[Item] = []
        for item in self._items:
            piece.append(item)
            size_bytes -= layout.item_bytes(item)
            if size_bytes <= 0:
                break
        return piece

    def pieces(self, size_bytes: int = PIECE_BYTES) -> Iterator[list[Item]]:
        """Iterate over all remaining pieces."""
        while piece := self.next_piece(size_bytes):
            yield piece

    def commit(self) -> None:
        """End the capture after its items were stored, so the next capture does not repeat them.

        Raises RuntimeError if the capture was not read to the end, or is finished.
        """
        if not self._is_read:
            raise RuntimeError("the capture was not read to its end")
        if not self._is_whole:
            stored = [self._deleted, *self._pending]
            self._change_tracker.end_capture(self)
            self._change_tracker.on_committed(stored)

    def abandon(self) -> None:
        """End the capture without storing it. The next capture will contain the same changes.

        Raises RuntimeError if the capture is finished.
        """
        pending = self._pending
        deleted = self._deleted
        self._change_tracker.end_capture(self)
        if not self._is_whole:
            self._change_tracker.restore_changes(self, pending, deleted)

    def clear(self) -> None:
        """Release all records. Called by the tracker when the capture ends."""
        self.finished = True
        self._pending = []
        self._deleted = {}
        self._records = []
        self._rescued = []
        self._items = iter(())

    def _in_order(self) -> Iterator[Item]:
        yield self._header
        for record in self._deleted:
            yield Item(record.kind, layout.identity_of(record), None)

        for records, rescued in zip(self._records, self._rescued, strict=True):
            for record in records:
                if record.captured != self.number:
                    yield self._take(record)
            # All records of this kind are copied now, so `rescued` no longer grows.
            yield from rescued

        self._is_read = True
        _, applied_index, *_ = self._header.fields or ()
        yield Item(CHECK, 0, (self._digest & DIGEST_MASK, applied_index))  # proves completeness
        if self._is_whole:
            self._change_tracker.end_capture(self)

    def _take(self, record: Record) -> Item:
        """Copy a record into an item, and mark the record as captured."""
        fields = layout.fields_of(record)
        self.update_digest(self._change_tracker.redigest(record, fields))
        record.captured = self.number
        if self._is_whole:
            return layout.item(record, fields, 0)

        # A checkpoint needs only the chunks that earlier checkpoints have not stored.
        first_chunk = max(record.saved, 0)
        record.saved = len(record.chunks) if isinstance(record, Session) else 0
        return layout.item(record, fields, first_chunk)


class ChangeTracker:
    """Tracks which records changed."""

    def __init__(self) -> None:
        self.mark = 1
        self.undo: list[Undo] | None = None  # None outside transactions
        self.capture_count = 0
        self.known_digest = 0  # the sum of record.digest over all records
        self._capture: Capture | None = None

        # Records whose digest is outdated. Between captures, all these records are also in
        # `_dirty`.
        self._undigested: dict[Record, None] = {}
        self._dirty = _by_kind()
        self._deleted: dict[Record, None] = {}

        # Candidates for packing: the records of committed captures, and unpacked sessions.
        self.stored: list[dict[Record, None]] = []
        # Sessions that were unpacked since the last commit. They join `stored` only at the next
        # commit. Otherwise, a busy node would never run out of sessions to pack.
        self._unpacked: dict[Record, None] = {}

    def on_created(self, record: Record) -> None:
        record.mark = self.mark
        self._dirty[record.kind][record] = None
        self._undigested[record] = None
        if self._capture is not None:
            # The open capture shows an earlier moment, so it must skip the new record.
            record.captured = self.capture_count
        if self.undo is not None:
            self.undo.append(Undo(record, None, 0, dirty=False))

    def will_change(self, record: Record) -> None:
        """Prepare for a change of a record. The most frequent callers compare the marks first."""
        if record.mark == self.mark:
            return

        capture = self._capture
        if capture is not None and capture.wants(record):
            capture.rescue(record)
        if self.undo is not None:
            self.undo.append(self._undo_entry(record))

        record.mark = self.mark
        self._dirty[record.kind][record] = None
        self._undigested[record] = None

    def will_remove(self, record: Record) -> None:
        """Prepare for the removal of a record. Call this before the removal changes its fields."""
        capture = self._capture
        if capture is not None and capture.wants(record):
            capture.rescue(record)
        if self.undo is not None:
            self.undo.append(self._undo_entry(record, is_removal=True))

        self._dirty[record.kind].pop(record, None)
        self._undigested.pop(record, None)
        if record.saved != NEVER:
            self._deleted[record] = None
        if record.digest:
            self.known_digest -= record.digest
            record.digest = 0

    def on_undone(self, undo: Undo, *, removed: bool) -> None:
        """Track a record that a rollback has restored."""
        record = undo.record
        if removed:
            # The removal has subtracted the record's digest, so the record must be hashed and
            # captured again.
            self._deleted.pop(record, None)
            self._dirty[record.kind][record] = None
            self._undigested[record] = None
        elif not undo.dirty:
            self._dirty[record.kind].pop(record, None)
            self._undigested.pop(record, None)
            record.mark = 0

    def on_loaded(self, record: Record, fields: tuple[Any, ...]) -> None:
        """Add a record without chunks from a checkpoint."""
        record.saved = 0
        record.digest = layout.digest_of_fields(record.kind, fields)
        self.known_digest += record.digest

    def on_unpacked(self, session: Session) -> None:
        """Track a session that was packed until now."""
        session.captured = self.capture_count  # a capture of the whole state has the packed form
        self._unpacked[session] = None

    def on_rebuilt(self, record: Record) -> None:
        """Track a group or a deletion that was packed until now."""
        mark_stored(record)
        record.captured = self.capture_count  # a capture of the whole state has the packed form

    def on_committed(self, records: list[dict[Record, None]]) -> None:
        """Track the records of a capture that was stored."""
        self.stored += filter(None, [*records, self._unpacked])
        self._unpacked = {}

    def take_unchanged(self, count: int) -> list[Record] | None:
        """Release up to `count` stored records, and return the unchanged ones among them.

        Returns None if no record is left, or while a capture is open.
        """
        if self._capture is not None or not self.stored:
            return None

        stored = self.stored
        unchanged: list[Record] = []
        while stored and count > 0:
            count -= 1
            record, _ = stored[-1].popitem()
            if not stored[-1]:
                stored.pop()
            if record not in self._dirty[record.kind]:
                unchanged.append(record)
        return unchanged

    def on_rewritten(self, session: Session) -> None:
        """Record that all chunks of a session are replaced. Call `will_change` first."""
        if session.saved != NEVER:
            session.saved = 0
        session.data_digest = 0
        session.digested_chunks = 0

    def begin(self) -> list[Undo]:
        """Start a transaction. Until `end`, the returned list collects the earlier fields."""
        self.mark += 1
        undo: list[Undo] = []
        self.undo = undo
        return undo

    def end(self) -> None:
        """End a transaction, whether it succeeded or not."""
        self.undo = None

    def _undo_entry(self, record: Record, *, is_removal: bool = False) -> Undo:
        before = tuple([getattr(record, name) for name in record.changeable])
        chunk_count = len(record.chunks) if isinstance(record, Session) else 0
        return Undo(record, before, chunk_count, record in self._dirty[record.kind], is_removal)

    def digest(self) -> int:
        """The sum of the digests of all records. Hashes only what changed since the last call."""
        capture = self._capture
        for record in list(self._undigested):
            change = self.redigest(record, layout.fields_of(record))
            if capture is not None and capture.wants(record):
                capture.update_digest(change)

        self._undigested = {}  # `clear` would not free the dict's memory
        self.mark += 1
        return self.known_digest & DIGEST_MASK

    def redigest(self, record: Record, fields: tuple[Any, ...]) -> int:
        """Update a record's part of the digest, and return the change of the sum.

        `fields` comes from `layout.fields_of`.
        """
        digest = layout.digest(record, fields)
        change = digest - record.digest
        record.digest = digest
        self.known_digest += change
        self._undigested.pop(record, None)
        return change

    @property
    def change_count(self) -> int:
        """The number of records that the next checkpoint will write or delete."""
        return sum(map(len, self._dirty)) + len(self._deleted)

    def capture(self, header: Item, everything: list[Iterable[Record]] | None = None) -> Capture:
        """Begin a capture of the records in `everything`, or if None, of all uncaptured changes.

        Raises RuntimeError while another capture is unfinished.
        """
        if self._capture is not None:
            raise RuntimeError("another capture is not finished")

        self.capture_count += 1
        self.mark += 1
        if everything is None:
            pending, self._dirty = self._dirty, _by_kind()
            deleted, self._deleted = self._deleted, {}
            self._capture = Capture(self, header, deleted, pending, list(pending))
        else:
            self._capture = Capture(self, header, {}, None, everything)
        return self._capture

    def restore_changes(
        self, capture: Capture, pending: list[dict[Record, None]], deleted: dict[Record, None]
    ) -> None:
        """Add the changes of an abandoned capture to the next capture."""
        for kind, records in enumerate(pending):
            for record in records:
                if record in self._deleted:
                    continue  # removed meanwhile
                self._dirty[kind][record] = None
                if record.captured == capture.number:
                    record.saved = 0  # maybe its chunks were not stored, so write them all again
        self._deleted = {**deleted, **self._deleted}

    def close(self) -> None:
        """End an open capture. Its reference cycle would keep the tracker from being freed."""
        if self._capture is not None:
            self.end_capture(self._capture)

    def end_capture(self, capture: Capture) -> None:
        if self._capture is not capture:
            raise RuntimeError("the capture is already finished")
        self._capture = None
        capture.clear()
        if not self._undigested:
            self._undigested = {}  # frees the memory of an emptied dict


def mark_stored(record: Record) -> Record:
    """Give a record without chunks the bookkeeping that packing has dropped, and return it."""
    record.saved = 0
    record.digest = layout.digest_of_fields(record.kind, layout.fields_of(record))
    return record


def _by_kind() -> list[dict[Record, None]]:
    return [{} for _ in range(CHECK)]
