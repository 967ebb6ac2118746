"""What kept results count against the limit `state_bytes`.

A session counts as if it were an object, because many can be in use at once. Results are rarely
used, so a small one counts with its packed size, whether this node has packed it or not. Level 10
brought a first discount, and level 12 a larger one. Both are summed at all levels, so that reaching
a level takes no time.
"""

from collections.abc import Sequence
from typing import Final

from ritornello_state import limits
from ritornello_state.old_levels import DENSE_LEVEL, RESULTS_LEVEL

_GROUP_DISCOUNT_BYTES: Final = limits.GROUP_OVERHEAD_BYTES - limits.DENSE_GROUP_BYTES


class SizeDiscounts:
    """The sum of the discounts of some records. `by` is 1 to add a record, and -1 to remove it."""

    __slots__ = ("level_10_bytes", "level_12_bytes")

    def __init__(self) -> None:
        self.level_10_bytes = 0
        self.level_12_bytes = 0  # applies instead of the other one

    def bytes_at(self, level: int) -> int:
        if level >= DENSE_LEVEL:
            return self.level_12_bytes
        return self.level_10_bytes if level >= RESULTS_LEVEL else 0

    def add(self, other: SizeDiscounts, by: int) -> None:
        self.level_10_bytes += by * other.level_10_bytes
        self.level_12_bytes += by * other.level_12_bytes

    def add_result(self, key: bytes | None, chunks: Sequence[bytes], history_entries: int) -> None:
        if not _is_small(chunks):
            return
        full_bytes = limits.SESSION_OVERHEAD_BYTES + limits.CHUNK_OVERHEAD_BYTES * len(chunks)
        full_bytes += limits.HISTORY_OVERHEAD_BYTES * history_entries
        packed_bytes = limits.RESULT_OVERHEAD_BYTES + limits.RESULT_HISTORY_BYTES * history_entries
        dense_bytes = limits.DENSE_OVERHEAD_BYTES + limits.DENSE_HISTORY_BYTES * history_entries
        if key is not None:
            packed_bytes += limits.RESULT_KEY_BYTES + len(key)
            dense_bytes += limits.DENSE_KEY_BYTES

        self.level_10_bytes += full_bytes - packed_bytes
        self.level_12_bytes += full_bytes - dense_bytes

    def add_group(self, result_chunks: Sequence[bytes]) -> None:
        """Add the discount for the group of a result."""
        if _is_small(result_chunks):
            self.level_12_bytes += _GROUP_DISCOUNT_BYTES

    def count_deletion(self, by: int) -> None:
        self.level_10_bytes += by * (limits.DELETION_BYTES - limits.RESULT_DELETION_BYTES)
        self.level_12_bytes += by * (limits.DELETION_BYTES - limits.DENSE_DELETION_BYTES)


def _is_small(chunks: Sequence[bytes]) -> bool:
    return not chunks or len(chunks[0]) <= limits.SMALL_RESULT_BYTES
