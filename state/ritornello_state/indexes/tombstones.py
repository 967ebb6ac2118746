"""Records of deletions from the history.

Each node has its own history, outside the state. A node that was away, or that copies rows from a
peer, would keep deleted runs. So a deletion stays in the state for as long as its rows can exist.

The deletion with the id `ERASURE` never expires. It has the index of the last `Erase`.
"""

from collections.abc import Iterator
from itertools import chain, starmap
from typing import Final, NamedTuple

from ritornello_state import codec
from ritornello_state.containers.blocks import Blocks
from ritornello_state.containers.sharded_dict import ShardedDict
from ritornello_state.indexes.timetable import Timetable
from ritornello_state.records import ID_BITS, ID_MASK, Deletion

ERASURE: Final = 0  # no session has this id


class Deleted(NamedTuple):
    """Deletes the rows of a session that were written up to this index of the log."""

    session_id: int
    log_index: int
    only_details: bool


class Tombstones:
    """The deletions, by session and by time of expiry."""

    def __init__(self) -> None:
        self.unpacked: ShardedDict[int, Deletion] = ShardedDict()  # by key
        # A deletion must need less memory than the result that it replaces. So it is packed too.
        self.packed = Blocks()
        self.expiries = Timetable()  # expires_ms << 64 | key
        self.fresh: list[Deletion] = []  # this batch's deletions, even if they were rolled back

    def find(self, deletion: Deletion) -> Deletion | None:
        """The deletion with the same identity. If it is packed, the result is a copy."""
        return self._get(_key_of(deletion))

    def _get(self, key: int) -> Deletion | None:
        packed = self.packed.get(key)
        return self.unpacked.get(key) if packed is None else _unpack(key, packed)

    def add(self, deletion: Deletion) -> None:
        """Add a deletion with a new identity."""
        self.unpacked.put(_key_of(deletion), deletion)
        self.expiries.add(deletion.expires_ms << ID_BITS | _key_of(deletion))

    def remove(self, deletion: Deletion) -> None:
        self.unpacked.pop(_key_of(deletion))
        self.packed.pop(_key_of(deletion))
        self.expiries.remove(deletion.expires_ms << ID_BITS | _key_of(deletion))

    def pack(self, deletion: Deletion) -> None:
        """Pack a deletion that a checkpoint has stored, unless it was removed since."""
        key = _key_of(deletion)
        if self.unpacked.get(key) is deletion:
            self.unpacked.pop(key)
            self.packed.put(key, codec.encode_value((deletion.log_index, deletion.expires_ms)))

    def is_packed(self, deletion: Deletion) -> bool:
        return _key_of(deletion) in self.packed

    def copies(self) -> Iterator[Deletion]:
        """Copies of the deletions that are packed now."""
        return starmap(_unpack, self.packed.items())

    def first_to_expire(self) -> Deletion | None:
        first = self.expiries.first()
        return None if first is None else self._get(first & ID_MASK)

    def take_fresh(self) -> tuple[Deleted, ...]:
        """The deletions that this batch has added."""
        fresh, self.fresh = self.fresh, []
        return tuple(
            [_to_deleted(deletion) for deletion in fresh if self.find(deletion) is deletion]
        )

    def of(self, session_id: int) -> list[Deleted]:
        candidates = [self._get(session_id << 1), self._get(session_id << 1 | 1)]
        return [_to_deleted(deletion) for deletion in candidates if deletion is not None]

    def all(self) -> Iterator[Deleted]:
        """All deletions as they are now. Batches may be applied between two of them."""
        # Copying in pieces could miss a deletion that is packed, or restored, between two pieces.
        return map(_to_deleted, chain(list(self.unpacked.values()), self.copies()))


def _unpack(key: int, packed: bytes) -> Deletion:
    log_index, expires_ms = codec.decode_values(packed)
    return Deletion(key >> 1, log_index, expires_ms, only_details=bool(key & 1))


def _key_of(deletion: Deletion) -> int:
    return deletion.session_id << 1 | deletion.only_details


def _to_deleted(deletion: Deletion) -> Deleted:
    return Deleted(deletion.session_id, deletion.log_index, deletion.only_details)
