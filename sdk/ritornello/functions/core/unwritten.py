"""What a function has got, but its journal does not have yet."""

from dataclasses import dataclass, field

from msgspec import Struct
from msgspec.structs import replace

from ritornello.core.levels import LINKS_LEVEL, MARKERS_LEVEL
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.states import Waits
from ritornello.functions.core.waits import For
from ritornello.runs.records import MARKERS, TASKS_FORMAT, TIMERS_FORMAT, Alarm, Record

_READINGS_MAX = 10  # of the loop's clock, between two writes; a loop may poll it

Timers = list[tuple[str, str, int, int, int]]
Deadline = tuple[str, str, int, int]  # an `Alarm` and its time


class Item(Struct):
    """A record, or a timer that has fired."""

    record: Record
    is_firm: bool = False  # whether it is written even if nothing follows from it
    is_newer: bool = False  # whether workers below level 6 would misread it
    alarm: Alarm | None = None  # set for a timer
    timeout: Alarm | None = None  # a deadline that has passed: of a wait for runs, or an origin


@dataclass(slots=True, eq=False, repr=False)
class Unwritten:
    """Events in the order in which the function got them, and the waits that have begun."""

    _journal: Journal
    _waits: Waits
    level: int  # of the cluster
    items: list[Item] = field(default_factory=list)
    firm: int = 0  # number of items up to the last firm one
    is_needed: bool = False  # whether a replay could take another path without the items
    wait_for: str = ""  # for the next record
    _format: int = 0  # of the marker that the next records need
    _readings: list[Deadline] = field(default_factory=list)  # of the loop's clock
    _followed: int = 0  # how many of them an event has followed

    def add(self, item: Item) -> None:
        self.items.append(item)
        self.is_needed = self.is_needed or item.alarm is None or item.is_newer
        if item.is_firm:
            self.firm = len(self.items)

    def add_reading(self, alarm: Alarm, time_ms: int) -> None:
        """Add a reading of the loop's clock, unless the journal has it."""
        if not self._journal.deadlines.get(alarm) and len(self._readings) < _READINGS_MAX:
            self._readings.append((*alarm, time_ms))

    def follow(self) -> None:
        """Note that the function gets an event, after all waits and readings so far."""
        self._followed = len(self._readings)
        for one in reversed(self._waits.unnoted):
            if one.is_followed:
                break
            one.is_followed = True

    @property
    def may_mark(self) -> bool:
        """Whether the run may have the newest marker."""
        return self.level >= MARKERS_LEVEL or self._journal.format == TASKS_FORMAT

    def mark(self) -> bool:
        """Write the newest marker before the next records, if that is allowed."""
        if self.may_mark:
            self._format = TASKS_FORMAT
        return self.may_mark

    def correct(self, note: Record, event: Record) -> bool:
        """Put a step's event in the place of its note. Returns False if the note is not here."""
        for place, one in enumerate(self.items):
            if one.record is note:
                self.items[place] = Item(event, is_firm=True)
                self.firm = max(self.firm, place + 1)
                return True
        return False

    def drop_last(self) -> list[Item]:
        """Remove and return the items after the last firm one."""
        dropped = self.items[self.firm :]
        del self.items[self.firm :]
        self.is_needed = bool(self.items)
        return dropped

    def take(self, *, leaves: bool, has_waits: bool, line: str) -> list[Record]:
        """Remove all items, and return the records to write.

        With `has_waits`, these include the waits that have begun. `line` is for the last record.
        """
        deadlines = self._note_waits(leaves=leaves) if has_waits and self._waits.unnoted else []
        if self._readings:
            deadlines += self._note_readings(leaves=leaves)
        records, is_newer = self._take_items()
        if deadlines:
            last = records.pop() if records else Record(0)
            records.append(replace(last, deadlines=(*last.deadlines, *deadlines)))
        needed = 0
        if records:
            self._describe(records, line)
            needed = self._format
        if self.level >= LINKS_LEVEL and (is_newer or (leaves and self._waits.of(For.TIMER))):
            needed = max(needed, TIMERS_FORMAT)
        if needed > self._journal.format:
            self._journal.format = needed
            records.insert(0, MARKERS[needed])
        return records

    def _describe(self, records: list[Record], line: str) -> None:
        if self.wait_for and not self._journal.unasked:
            records[0], self.wait_for = replace(records[0], wait_for=self.wait_for), ""
        if self._waits.listening and (runs := self._waits.of(For.RUN)):
            awaits = runs[0].text + f" and {len(runs) - 1:,} more" * (len(runs) > 1)
            records[-1] = replace(records[-1], awaits=awaits)
        if line:
            records[-1] = replace(records[-1], line=line)

    def _note_waits(self, *, leaves: bool) -> list[Deadline]:
        """Add the beginnings of waits for messages. Returns the deadlines to write."""
        waits = self._waits
        # Otherwise only steps and timers have begun, and they begin together in the next attempt.
        is_needed = (
            leaves
            or next(iter(waits.unnoted)).is_followed
            or len(waits.open) > len(waits.unnoted) + len(waits.starting)
            or any(one.kind is not For.TIMER for one in waits.unnoted)
        )
        if not is_needed:
            return []
        deadlines = []
        for one in waits.unnoted:
            if one.alarm is None:
                record = Record(one.record.n, one.record.task, wait=one.record.receive)
                self.add(Item(replace(record, until=one.until_ms, variables=one.record.variables)))
            else:
                deadlines += self._note(one.alarm, one.until_ms or 0)
                if one.origin is not None:
                    deadlines += self._note(one.origin[0], (one.until_ms or 0) - one.origin[1])
        waits.unnoted.clear()
        return deadlines

    def _note_readings(self, *, leaves: bool) -> list[Deadline]:
        """Return the readings of the clock that an event or a durable wait has followed."""
        is_waiting = leaves or self._waits.listening or self._waits.of(For.SLEEP)
        count = len(self._readings) if is_waiting else self._followed
        found = [it for one in self._readings[:count] for it in self._note(one[:3], one[3])]
        self._readings, self._followed = self._readings[count:], 0
        return found

    def _note(self, alarm: Alarm, time_ms: int) -> list[Deadline]:
        """Add a deadline to the journal, and return it, unless it is there already."""
        if self._journal.deadlines.get(alarm):
            return []
        self._journal.deadlines[alarm] = time_ms
        return [(*alarm, time_ms)]

    def _take_items(self) -> tuple[list[Record], bool]:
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
