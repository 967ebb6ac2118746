"""A sorted set of ints, for deadlines and queues.

All indexes by time or priority use this set. Each int encodes its order (`due_ms << 64 |
session_id`), so comparisons are fast, and there are no objects for the garbage collector. A heap
would be smaller, but cannot remove entries early: each time a session is rescheduled, its old entry
would stay in the heap until the old due time.

The set is a list of sorted lists, like a B-tree of height two (Knuth) and like sortedcontainers,
which would be a second dependency besides msgpack.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator

_SPLIT_AT = 1024


class OrderedInts:
    """Ints in ascending order, each at most once."""

    __slots__ = ("_length", "_lists", "_maxes")

    def __init__(self, items: Iterable[int] = ()) -> None:
        ordered = sorted(items)
        half = _SPLIT_AT // 2
        # Invariant: no list is empty, and _maxes[i] == _lists[i][-1].
        self._lists = [ordered[start : start + half] for start in range(0, len(ordered), half)]
        self._maxes = [one[-1] for one in self._lists]
        self._length = len(ordered)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        for one in self._lists:
            yield from one

    @property
    def parts(self) -> list[list[int]]:
        """The sorted lists."""
        return self._lists

    def first(self) -> int | None:
        """The smallest item, or None."""
        return self._lists[0][0] if self._lists else None

    def first_from(self, bound: int) -> int | None:
        """The smallest item that is at least `bound`, or None."""
        position = bisect_left(self._maxes, bound)
        if position == len(self._maxes):
            return None
        one = self._lists[position]
        return one[bisect_left(one, bound)]

    def add(self, item: int) -> None:
        """Add a new item, which must not be in the set."""
        self._length += 1
        maxes, lists = self._maxes, self._lists
        if not maxes:
            lists.append([item])
            maxes.append(item)
            return
        position = len(maxes) - 1
        if item > maxes[position]:
            one = lists[position]
            one.append(item)
            maxes[position] = item
        else:
            position = bisect_left(maxes, item)
            one = lists[position]
            insort(one, item)
        if len(one) > _SPLIT_AT:
            half = len(one) // 2
            lists.insert(position + 1, one[half:])
            del one[half:]
            maxes.insert(position, one[-1])

    def update(self, items: list[int]) -> None:
        """Add new items. Much faster than `add` for items that go to the end."""
        items = sorted(items)
        inner = bisect_left(items, self._maxes[-1]) if self._maxes else 0
        for item in items[:inner]:
            self.add(item)
        del items[:inner]
        if not items:
            return
        self._length += len(items)
        if self._lists and len(self._lists[-1]) + len(items) <= _SPLIT_AT:
            self._lists[-1] += items
            self._maxes[-1] = items[-1]
            return
        others = OrderedInts(items)
        self._lists += others._lists
        self._maxes += others._maxes

    def remove(self, item: int) -> None:
        """Remove an item. Raises KeyError if it is missing."""
        position = bisect_left(self._maxes, item)
        if position == len(self._maxes):
            raise KeyError(item)
        one = self._lists[position]
        place = bisect_left(one, item)
        if one[place] != item:
            raise KeyError(item)
        self._length -= 1
        del one[place]
        if not one:
            del self._lists[position]
            del self._maxes[position]
        elif place == len(one):
            self._maxes[position] = one[-1]

    def pop_until(self, bound: int, count: int) -> list[int]:
        """Remove and return up to `count` of the smallest items, none of them above `bound`."""
        popped: list[int] = []
        lists, maxes = self._lists, self._maxes
        emptied = 0
        for one in lists:
            missing = count - len(popped)
            taken = min(bisect_left(one, bound + 1, 0, min(missing, len(one))), missing)
            popped += one[:taken]
            if taken < len(one):
                del one[:taken]
                break
            emptied += 1
        del lists[:emptied]
        del maxes[:emptied]
        self._length -= len(popped)
        return popped
