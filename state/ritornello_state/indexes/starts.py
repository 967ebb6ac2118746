"""An index of the `Start` records of one session."""

from bisect import bisect_right
from operator import attrgetter
from typing import Final

from ritornello_state.records import Start

_FIRST: Final = attrgetter("first_number")


class Starts:
    """The starts of a session's messages, ordered by number."""

    __slots__ = ("records", "size_bytes")

    def __init__(self) -> None:
        self.records: list[Start] = []
        self.size_bytes = 0

    def add(self, start: Start) -> None:
        self.records.insert(self._count_until(start.first_number), start)
        self.size_bytes += start.size_bytes

    def remove(self, start: Start) -> None:
        del self.records[self._count_until(start.first_number) - 1]
        self.size_bytes -= start.size_bytes

    def of(self, number: int) -> Start | None:
        """The start of the message with this number, if it has one."""
        count = self._count_until(number)
        if count and number <= self.records[count - 1].last_number:
            return self.records[count - 1]
        return None

    def _count_until(self, number: int) -> int:
        return bisect_right(self.records, number, key=_FIRST)
