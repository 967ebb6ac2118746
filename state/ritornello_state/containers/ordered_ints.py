"""A sorted set of ints, for deadlines and queues.

Indexes by time or priority use this set, except for the expiries in a `timetable`. Each int
encodes its order (`due_ms << 64 | session_id`), so comparisons are fast, and there are no objects
for the garbage collector. A heap would be smaller, but cannot remove entries early: each time a
session is rescheduled, its old entry would stay in the heap until the old due time.

The set is a list of sorted lists, like a B-tree of height two (Knuth) and like sortedcontainers,
which would be a second dependency besides msgpack.
"""

from bisect import bisect_left, insort
from collections.abc import Collection, Iterator
from typing import Final

_SPLIT_AT: Final = 1024
# Sorting stops all threads, so only about this many items are sorted in one step.
_SORTED_ITEMS: Final = 16_384
_SAMPLES: Final = 32  # samples per step of sorting


class OrderedInts:
    """Ints in ascending order, each at most once."""

    __slots__ = ("_length", "_lists", "_maxes")

    def __init__(self, items: Collection[int] = ()) -> None:
        # Invariant: no list is empty, and _maxes[i] == _lists[i][-1].
        self._lists: list[list[int]] = []
        self._maxes: list[int] = []
        self._length = 0
        if items:
            self.take_all(list(items))

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        for part in self._lists:
            yield from part

    @property
    def parts(self) -> list[list[int]]:
        return self._lists

    def first(self) -> int | None:
        """The smallest item, or None."""
        return self._lists[0][0] if self._lists else None

    def first_from(self, bound: int) -> int | None:
        """The smallest item that is at least `bound`, or None."""
        position = bisect_left(self._maxes, bound)
        if position == len(self._maxes):
            return None
        part = self._lists[position]
        return part[bisect_left(part, bound)]

    def add(self, item: int) -> None:
        """Add a new item, which must not be in the set."""
        self._length += 1
        maxes = self._maxes
        lists = self._lists
        if not maxes:
            lists.append([item])
            maxes.append(item)
            return

        position = len(maxes) - 1
        if item > maxes[position]:
            part = lists[position]
            part.append(item)
            maxes[position] = item
        else:
            position = bisect_left(maxes, item)
            part = lists[position]
            insort(part, item)

        if len(part) > _SPLIT_AT:
            half = len(part) // 2
            lists.insert(position + 1, part[half:])
            del part[half:]
            maxes.insert(position, part[-1])

    def take_all(self, items: list[int]) -> None:
        """Move new items from a list to the set. Takes time for the earlier items too."""
        for part in self._lists:
            items += part
        self._length = len(items)

        half = _SPLIT_AT // 2
        self._lists = [
            part[start : start + half]
            for part in _sorted_parts(items)
            for start in range(0, len(part), half)
        ]
        self._maxes = [part[-1] for part in self._lists]

    def remove(self, item: int) -> None:
        """Remove an item. Raises KeyError if it is missing."""
        position = bisect_left(self._maxes, item)
        if position == len(self._maxes):
            raise KeyError(item)
        part = self._lists[position]
        offset = bisect_left(part, item)
        if part[offset] != item:
            raise KeyError(item)

        self._length -= 1
        del part[offset]
        if not part:
            del self._lists[position]
            del self._maxes[position]
        elif offset == len(part):
            self._maxes[position] = part[-1]

    def discard(self, item: int) -> None:
        """Remove an item, if it is in the set."""
        if self.first_from(item) == item:
            self.remove(item)

    def pop_until(self, bound: int, count: int) -> list[int]:
        """Remove and return up to `count` of the smallest items, none of them above `bound`."""
        popped: list[int] = []
        lists = self._lists
        maxes = self._maxes
        emptied = 0
        for part in lists:
            missing = count - len(popped)
            taken = min(bisect_left(part, bound + 1, 0, min(missing, len(part))), missing)
            popped += part[:taken]
            if taken < len(part):
                del part[:taken]
                break
            emptied += 1

        del lists[:emptied]
        del maxes[:emptied]
        self._length -= len(popped)
        return popped


def _sorted_parts(items: list[int]) -> Iterator[list[int]]:
    """Empty a list, and yield its items in ascending order, in parts (a sample sort)."""
    samples = sorted(items[:: _SORTED_ITEMS // _SAMPLES + 1])
    runs: list[list[int]] = []
    while items:
        runs.append(sorted(items[-_SORTED_ITEMS:]))
        del items[-_SORTED_ITEMS:]

    # The samples divide the items into ranges. Collect each range from all sorted runs.
    # The highest range comes first, because deleting the start of a run would move all the rest.
    starts: list[int | None] = [None, *samples[_SAMPLES::_SAMPLES]]
    parts: list[list[int]] = []
    for start in reversed(starts):
        part: list[int] = []
        for run in runs:
            offset = 0 if start is None else bisect_left(run, start)
            part += run[offset:]
            del run[offset:]
        part.sort()
        parts.append(part)

    while parts:
        yield parts.pop()
