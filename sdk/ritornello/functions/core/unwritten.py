"""What a function has got, but its journal does not have yet."""

from msgspec import Struct
from msgspec.structs import replace

from ritornello.functions.core.records import Alarm, Record

Timers = list[tuple[str, str, int, int, int]]


class Item(Struct):
    """A record, or a timer that has fired."""

    record: Record
    is_firm: bool = False  # whether it is written even if nothing follows from it
    is_newer: bool = False  # whether workers of earlier releases would misread it
    alarm: Alarm | None = None  # set for a timer
    timeout: Alarm | None = None  # set if a wait for runs has passed its deadline


class Unwritten:
    """Records and timers, in the order in which the function got them."""

    __slots__ = ("firm", "is_needed", "items")

    def __init__(self) -> None:
        self.items: list[Item] = []
        self.firm = 0  # number of items up to the last firm one
        self.is_needed = False  # whether a replay could take another path without the items

    def add(self, item: Item) -> None:
        """Add an item after the others."""
        self.items.append(item)
        self.is_needed = self.is_needed or item.alarm is None or item.is_newer
        if item.is_firm:
            self.firm = len(self.items)

    def drop_last(self) -> list[Item]:
        """Remove and return the items after the last firm one."""
        dropped = self.items[self.firm :]
        del self.items[self.firm :]
        self.is_needed = bool(self.items)
        return dropped

    def take(self) -> tuple[list[Record], bool]:
        """Remove all items. Returns them as records, and whether one of them `is_newer`."""
        records: list[Record] = []
        timers: Timers = []
        is_newer = False
        for one in self.items:
            is_newer = is_newer or one.is_newer
            if one.alarm is not None:
                _add(timers, one.alarm, one.record.threads)
            elif timers:
                records.append(replace(one.record, timers=tuple(timers)))
                timers = []
            else:
                records.append(one.record)
        if timers:
            records.append(Record(0, timers=tuple(timers)))
        self.items, self.firm, self.is_needed = [], 0, False
        return records, is_newer


def _add(timers: Timers, alarm: Alarm, threads: int) -> None:
    """Add a timer. The timers of a loop become one range."""
    task, label, number = alarm
    first = number
    if timers and timers[-1][:2] == (task, label) and timers[-1][3:] == (number - 1, threads):
        first = timers.pop()[2]
    timers.append((task, label, first, number, threads))
