"""Ids in the order of their times, with 16 bytes for each.

A *place* is `time_ms << 64 | id`. In `OrderedInts`, it would be an object, and need 56 bytes. Here,
each part is a pair of arrays: one for the times, and one for the ids. Arrays are slower, so use
them only for indexes in which millions of entries wait for hours.
"""

from array import array
from bisect import bisect_left, bisect_right
from typing import Final

from ritornello_state.records import ID_BITS, ID_MASK

_SPLIT_AT: Final = 1024
# An array keeps its memory if it loses few entries at a time. So it is copied at these sizes.
_COPIED_AT: Final = (16, 64, 256)


class _Part:
    """Consecutive places."""

    __slots__ = ("ids", "times")

    def __init__(self, times: array[int], ids: array[int]) -> None:
        self.times = times
        self.ids = ids

    def place_at(self, offset: int) -> int:
        return self.times[offset] << ID_BITS | self.ids[offset]

    def offset_of(self, place: int) -> int:
        """The number of smaller places."""
        time_ms = place >> ID_BITS
        start = bisect_left(self.times, time_ms)
        if start == len(self.times) or self.times[start] != time_ms:
            return start
        end = bisect_right(self.times, time_ms, start)
        return bisect_left(self.ids, place & ID_MASK, start, end)


class Timetable:
    """Places in ascending order, each at most once."""

    __slots__ = ("_maxes", "parts")

    def __init__(self) -> None:
        # Invariant: no part is empty, and `_maxes` has the last place of each part.
        self.parts: list[_Part] = []
        self._maxes: list[int] = []

    def first(self) -> int | None:
        """The smallest place, or None."""
        return self.parts[0].place_at(0) if self.parts else None

    def add(self, place: int) -> None:
        """Add a new place."""
        maxes = self._maxes
        if not maxes:
            self.parts.append(_Part(array("Q"), array("Q")))
            maxes.append(place)

        if place >= maxes[-1]:
            position = len(maxes) - 1
            part = self.parts[position]
            part.times.append(place >> ID_BITS)
            part.ids.append(place & ID_MASK)
            maxes[position] = place
        else:
            position = bisect_left(maxes, place)
            part = self.parts[position]
            offset = part.offset_of(place)
            part.times.insert(offset, place >> ID_BITS)
            part.ids.insert(offset, place & ID_MASK)

        if len(part.ids) > _SPLIT_AT:
            half = _SPLIT_AT // 2
            self.parts[position : position + 1] = [
                _Part(part.times[:half], part.ids[:half]),
                _Part(part.times[half:], part.ids[half:]),
            ]
            maxes.insert(position, part.place_at(half - 1))

    def remove(self, place: int) -> None:
        """Remove a place. Raises LookupError if it is missing."""
        position = bisect_left(self._maxes, place)
        part = self.parts[position]
        offset = part.offset_of(place)
        if part.place_at(offset) != place:
            raise KeyError(place)
        self._delete(position, offset, offset + 1)

    def pop_until(self, bound: int, count: int) -> list[int]:
        """Remove and return up to `count` of the smallest places that are at most `bound`."""
        popped: list[int] = []
        while len(popped) < count and self.parts and self.parts[0].place_at(0) <= bound:
            part = self.parts[0]
            taken = min(part.offset_of(bound + 1), count - len(popped))
            popped += [part.place_at(offset) for offset in range(taken)]
            self._delete(0, 0, taken)
        return popped

    def _delete(self, position: int, start: int, end: int) -> None:
        """Delete a range of offsets from the part at `position`."""
        part = self.parts[position]
        del part.times[start:end]
        del part.ids[start:end]

        size = len(part.ids)
        if not size:
            del self.parts[position]
            del self._maxes[position]
            return
        if start == size:
            self._maxes[position] = part.place_at(size - 1)
        if size in _COPIED_AT:
            self.parts[position] = _Part(part.times[:], part.ids[:])
