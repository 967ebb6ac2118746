"""The ids of all sessions of a theme, in order, for reading lists in pages.

A new session has the highest id, so adding it is cheap. The ids of removed sessions stay, and
readers must skip them. While most ids belong to removed sessions, the end of each batch clears a
few blocks. The total cost is in proportion to the number of removed sessions.
"""

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable
from operator import itemgetter
from typing import Final

_BLOCK_IDS = 1024
_SPARE_IDS = 64  # a theme may keep this many ids of removed sessions, even if it has no others
# Blocks to clear per call. This frees about two thirds of their ids, more than a batch can remove.
_TIDY_BLOCKS = 8

_last: Final = itemgetter(-1)


class IdIndex:
    """A sorted list of ids, in blocks."""

    __slots__ = ("_blocks", "_closed", "_next", "_tail")

    def __init__(self) -> None:
        # Invariant: ids rise within and across blocks. A block is empty only if it is the only
        # block.
        self._tail = array("Q")  # the last block; a list would need an object for each id
        self._blocks = [self._tail]
        self._closed = 0  # number of ids in the other blocks
        self._next = 0  # index of the next block to clear

    def __len__(self) -> int:
        """The number of ids, including those of removed sessions."""
        return self._closed + len(self._tail)

    @property
    def parts(self) -> list[array[int]]:
        return self._blocks

    def append(self, session_id: int) -> None:
        """Add an id above all others."""
        tail = self._tail
        if len(tail) < _BLOCK_IDS:
            tail.append(session_id)
        else:
            self._closed += len(tail)
            self._tail = array("Q", [session_id])
            self._blocks.append(self._tail)

    def add_all(self, ids: list[int]) -> None:
        """Add new ids in any order, for loading."""
        ids = sorted(ids)
        next_index = bisect_left(ids, self._tail[-1]) if self._tail else 0
        for session_id in ids[:next_index]:
            self._insert(session_id)

        while next_index < len(ids):
            self.append(ids[next_index])
            end = next_index + 1 + _BLOCK_IDS - len(self._tail)
            self._tail.extend(ids[next_index + 1 : end])
            next_index = end

    def _insert(self, session_id: int) -> None:
        length = len(self)
        blocks = self._blocks
        position = bisect_right(blocks, session_id, key=_last)
        block = blocks[position]
        insort(block, session_id)
        if len(block) > _BLOCK_IDS:
            half = len(block) // 2
            blocks[position : position + 1] = [block[:half], block[half:]]
        self._update_tail(length + 1)

    def truncate(self, last_id: int) -> None:
        """Remove all ids above `last_id`, for a rollback."""
        length = len(self)
        blocks = self._blocks
        while blocks[-1] and blocks[-1][-1] > last_id:
            block = blocks[-1]
            offset = bisect_right(block, last_id)
            length -= len(block) - offset
            del block[offset:]
            if not block and len(blocks) > 1:
                blocks.pop()
        self._update_tail(length)

    def after(self, session_id: int, count: int) -> list[int]:
        """The first `count` ids above `session_id`, or fewer at the end of the list."""
        blocks = self._blocks
        ids: list[int] = []
        # The search excludes the tail, because it may be empty.
        position = bisect_right(blocks, session_id, 0, len(blocks) - 1, key=_last)
        start = bisect_right(blocks[position], session_id)
        while position < len(blocks) and len(ids) < count:
            ids += blocks[position][start : start + count - len(ids)]
            position += 1
            start = 0
        return ids

    def before(self, session_id: int, count: int) -> list[int]:
        """The last `count` ids below `session_id`, highest first, or fewer at the end."""
        blocks = self._blocks
        ids: list[int] = []
        position = bisect_left(blocks, session_id, 0, len(blocks) - 1, key=_last)
        end = bisect_left(blocks[position], session_id)
        while position >= 0 and len(ids) < count:
            start = max(end - (count - len(ids)), 0)
            ids += reversed(blocks[position][start:end])
            position -= 1
            end = len(blocks[position])
        return ids

    def tidy(self, population: int, exists: Callable[[int], bool]) -> bool:
        """Drop some of the ids of removed sessions, if these are the majority.

        `population` is the number of sessions that exist. Returns whether another call is needed.
        """
        bound = 3 * population + _SPARE_IDS
        for _ in range(_TIDY_BLOCKS):
            if len(self) <= bound:
                return False
            self._clear(exists)
        return len(self) > bound

    def _clear(self, exists: Callable[[int], bool]) -> None:
        """Drop removed ids from one block, and merge it with the previous block if both fit."""
        length = len(self)
        blocks = self._blocks
        position = self._next if self._next < len(blocks) else 0
        block = blocks[position]
        length -= len(block)
        block[:] = array("Q", filter(exists, block))
        length += len(block)

        self._next = position
        if position and len(blocks[position - 1]) + len(block) <= _BLOCK_IDS:
            blocks[position - 1] += block
            del blocks[position]
        elif not block and len(blocks) > 1:
            del blocks[position]
        else:
            self._next = position + 1
        self._update_tail(length)

    def _update_tail(self, length: int) -> None:
        """Update `_tail` and `_closed` after the blocks have changed."""
        self._tail = self._blocks[-1]
        self._closed = length - len(self._tail)
