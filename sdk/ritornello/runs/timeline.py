"""Reads a journal into a timeline, with one entry for each operation of the function.

Steps and messages are ordered by the time when they ended, sleeps by the time when they began, and
pending waits for messages come last. So entries keep their numbers when others are added.

Any client can write a journal, so nothing here raises for bad data.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from .records import SLOW_MS, Call, Kind, Record, apply_rewinds, format_of, kind_of, record_of


@dataclass(slots=True)
class Entry:
    """The records of one operation."""

    first: Record
    last: Record
    end: int  # position after the operation's last record
    worker: str
    label: str = ""
    is_over: bool = False
    woken_ms: int | None = None  # the end of a sleep, according to its second record
    unknown: bytes | None = None  # a record that this release cannot read


@dataclass
class Timeline:
    """The journal of a run."""

    call: Call
    records: list[Record] = field(default_factory=list)  # also those that a rewind has dropped
    entries: list[Entry] = field(default_factory=list)
    received: set[int] = field(default_factory=set)  # numbers of received and dropped messages
    publishing: dict[int, Record] = field(default_factory=dict)  # by position, from 1
    unknown_count: int = 0
    trouble: Record | None = None  # the note of the last failure
    failures: tuple[int, int] | None = None  # before the run waited again, and that attempt
    slow: dict[str, tuple[int, str]] = field(default_factory=dict)  # by task: since when, and step
    worker: str = ""  # the last known one
    awaits: str = ""  # the other runs that the function waits for
    line: str = ""  # where a task waits for something that is no event of the run
    anew: str = ""
    warnings: dict[str, str] = field(default_factory=dict)

    def read(self, chunks: Sequence[bytes]) -> Iterator[int]:
        """Add the records of a journal. Yields the size of each piece, so a server can pause."""
        self.received, self.anew = set(self.call.received), self.call.anew
        for chunk in chunks[1:]:
            one = record_of(chunk)
            self.records.append(one)
            self.worker = one.worker or self.worker
            self.unknown_count += kind_of(one) is Kind.UNKNOWN
            yield len(chunk)
        worker = ""
        places: dict[tuple[str, int], Entry] = {}
        for index, one in apply_rewinds(self.records):
            position, worker = index + 1, one.worker or worker
            if one.published:
                self.publishing[position] = one
            unknown = chunks[position] if kind_of(one) is Kind.UNKNOWN else None
            self._take(places, Entry(one, one, position, worker, unknown=unknown))
            yield 0
        self.entries.sort(key=lambda one: (one.last.wait is not None, one.end))

    def _take(self, places: dict[tuple[str, int], Entry], found: Entry) -> None:
        """Add a record that counts."""
        one = found.last
        self.warnings |= one.warnings
        self.slow.pop(one.task, None)
        self.awaits = self.awaits if one.line else one.awaits
        self.line = "" if format_of(one) else one.line
        match kind := kind_of(one):
            case Kind.NOTE:
                if one.begun:
                    self.slow[one.task] = one.at - SLOW_MS, one.begun
                if one.trouble is not None:
                    self.trouble = one
                self.anew = one.anew or self.anew
                self.failures = one.failures or self.failures
            case Kind.FORGET:
                self.received.add(one.forget or 0)
            case Kind.PUT_BACK:
                self.received.discard(one.message)
            case Kind.NAME:
                places.get((one.task, one.of or 0), found).label = one.name or ""
            case _ if kind is Kind.UNKNOWN or not one.n:  # also a patch, or a step with a name
                found.label, found.is_over = one.name or "", True
                self.entries.append(found)
            case _:
                if isinstance(one.message, int):
                    self.received.add(one.message)
                entry = places.setdefault((one.task, one.n), found)
                if entry is found:
                    found.is_over = kind in {Kind.STEP, Kind.RECEIVE} or one.cancelled is not None
                    self.entries.append(found)
                elif kind is Kind.SLEEP and not one.cancelled:
                    entry.is_over, entry.woken_ms = True, one.sleep
                else:  # the end of the wait for a message, or a cancellation
                    entry.last, entry.end, entry.is_over = one, found.end, True
