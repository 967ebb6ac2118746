"""Reads a journal into a timeline, with one entry for each operation of the function.

The entries have the same numbers as in `ritornello.functions.views`, because people name
them in repairs. tests/journals has the cases that both readers must pass.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import merge
from operator import itemgetter

from ritornello_api.runs.records import MARKER, Call, Kind, Record, call_of, kind_of, record_of

_TURN_BYTES = 128 << 10  # about a millisecond of work
_ITEM_BYTES = 256  # the work for an item, apart from its data


class Turns:
    """Lets the event loop do other work during a long read."""

    def __init__(self) -> None:
        self.spent_bytes = 0
        self._until_bytes = _TURN_BYTES

    async def spend(self, size_bytes: int = 0) -> None:
        """Count the work for one item of this size."""
        self.spent_bytes += size_bytes + _ITEM_BYTES
        if self.spent_bytes > self._until_bytes:
            self._until_bytes = self.spent_bytes + _TURN_BYTES
            await asyncio.sleep(0)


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
    slow: dict[str, str] = field(default_factory=dict)  # slow steps in progress, by task
    worker: str = ""  # the last known one
    awaits: str = ""  # the other runs that the function waits for
    line: str = ""  # where a task waits for something that is no event of the run
    anew: str = ""

    def take(self, places: dict[tuple[str, int], Entry], found: Entry) -> None:
        """Add a record that counts."""
        one = found.last
        self.slow.pop(one.task, None)
        self.awaits = self.awaits if one.line else one.awaits
        self.line = "" if one is MARKER else one.line
        match kind := kind_of(one):
            case Kind.NOTE:
                if one.begun:
                    self.slow[one.task] = one.begun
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


async def read(chunks: Sequence[bytes], turns: Turns) -> Timeline | None:
    """Read a journal; None if the chunks are not those of a run."""
    call = call_of(chunks[0]) if chunks else None
    if call is None:
        return None
    await turns.spend(len(chunks[0]))
    made = Timeline(call, received=set(call.received), anew=call.anew)
    kept: list[tuple[int, Record]] = []  # with their positions, from 1
    lasting: list[tuple[int, Record]] = []  # no rewind drops these
    for position in range(1, len(chunks)):
        one = record_of(chunks[position])
        made.records.append(one)
        made.worker = one.worker or made.worker
        made.unknown_count += kind_of(one) is Kind.UNKNOWN
        if one.rewind is None:
            (lasting if one.forget is not None or one.anew else kept).append((position, one))
        else:
            while kept and kept[-1][0] > one.rewind:
                kept.pop()
        await turns.spend(len(chunks[position]))
    worker = ""
    places: dict[tuple[str, int], Entry] = {}
    for position, one in merge(kept, lasting, key=itemgetter(0)):
        worker = one.worker or worker
        if one.published:
            made.publishing[position] = one
        unknown = chunks[position] if kind_of(one) is Kind.UNKNOWN else None
        made.take(places, Entry(one, one, position, worker, unknown=unknown))
        await turns.spend()
    made.entries.sort(key=lambda one: (one.last.wait is not None, one.end))
    return made
