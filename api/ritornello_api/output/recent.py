"""The recent output of sessions, in the memory of one node.

The holder of a session numbers its chunks from 0 in each epoch. So a place means the same on every
node, and a gap in the numbers shows how many chunks are missing. Readers have no queues. A reader
keeps its place, and asks for the chunks after that place.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from ritornello_state.limits import KIB, MIB

SESSION_BYTES = MIB
NODE_BYTES = 64 * MIB
SESSIONS_MAX = 100_000
PAGE_BYTES = 32 * KIB  # a page ends with the chunk that reaches this size
_OVERHEAD_BYTES = 200  # the memory that each chunk takes beyond its data

PLACE_PATTERN = r"^[0-9]{1,19}\.[0-9]{1,19}$"


class OutputPosition(NamedTuple):
    """The place before the chunk with this number."""

    epoch: int = 0
    number: int = 0

    def __str__(self) -> str:
        return f"{self.epoch}.{self.number}"


START = OutputPosition()


class _Chunk(NamedTuple):
    place: OutputPosition
    json: bytes
    after: OutputPosition | None  # where the previous epoch has ended; None if its end was not seen


class Page(NamedTuple):
    """Chunks without a gap, how many are missing before them, and the place after them."""

    chunks: list[bytes]
    missed: int | None  # None: chunks may be missing, but their number is unknown
    place: OutputPosition


class Output:
    """The newest chunks of one session."""

    __slots__ = ("_after", "_chunks", "end", "is_open", "size_bytes", "theme")

    def __init__(self, theme: int) -> None:
        self.theme = theme
        self.end = START  # the place after the last chunk
        self.is_open = False  # whether the holder has announced more chunks
        self.size_bytes = 0
        self._chunks: deque[_Chunk] = deque()
        # `_Chunk.after` for the chunks of the last epoch
        self._after: OutputPosition | None = START

    def add(self, first: OutputPosition, chunks: Sequence[bytes], *, has_more: bool) -> None:
        """Add chunks from this place on. Repeated and late ones are ignored."""
        end = OutputPosition(first.epoch, first.number + len(chunks))
        if end < self.end:
            return
        if first.epoch != self.end.epoch:
            self._after = None if self.is_open else self.end
        for number, json in enumerate(chunks, first.number):
            place = OutputPosition(first.epoch, number)
            if place >= self.end:
                self._chunks.append(_Chunk(place, json, self._after))
                self.size_bytes += len(json) + _OVERHEAD_BYTES
        self.end = end
        self.is_open = has_more
        self.shrink(SESSION_BYTES)

    def shrink(self, most_bytes: int) -> None:
        """Drop the oldest chunks until the others have at most this size."""
        while self.size_bytes > most_bytes:
            self.size_bytes -= len(self._chunks.popleft().json) + _OVERHEAD_BYTES

    def page(self, place: OutputPosition) -> Page | None:
        """Return the page after a place, or None at the end of the output."""
        if place >= self.end:
            return None

        start = bisect_left(self._chunks, (place,))
        is_kept = start < len(self._chunks)
        first, _, after = self._chunks[start] if is_kept else (self.end, b"", self._after)
        missed: int | None = None
        if first.epoch == place.epoch:
            missed = first.number - place.number
        elif after == place:
            missed = first.number

        chunks: list[bytes] = []
        size_bytes = 0
        for chunk in islice(self._chunks, start, None):
            if size_bytes >= PAGE_BYTES or chunk.place != (first.epoch, first.number + len(chunks)):
                break
            chunks.append(chunk.json)
            size_bytes += len(chunk.json) + 1
        return Page(chunks, missed, OutputPosition(first.epoch, first.number + len(chunks)))


class Recent:
    """The output of all sessions. If there is too much, the sessions that emitted last keep it."""

    def __init__(self) -> None:
        self.outputs: OrderedDict[int, Output] = OrderedDict()  # includes outputs without chunks
        self._filled: OrderedDict[int, Output] = OrderedDict()
        self.size_bytes = 0

    def add(
        self,
        session_id: int,
        theme: int,
        first: OutputPosition,
        chunks: Sequence[bytes],
        *,
        has_more: bool,
    ) -> None:
        output = self.outputs.pop(session_id, None) or Output(theme)
        self._filled.pop(session_id, None)
        self.outputs[session_id] = output
        self._filled[session_id] = output
        self.size_bytes -= output.size_bytes
        output.add(first, chunks, has_more=has_more)
        self.size_bytes += output.size_bytes

        while self.size_bytes > NODE_BYTES:
            _, oldest = self._filled.popitem(last=False)
            self.size_bytes -= oldest.size_bytes
            oldest.shrink(0)
        if len(self.outputs) > SESSIONS_MAX:
            self.drop(next(iter(self.outputs)))

    def drop(self, session_id: int) -> None:
        """Forget the output of a session."""
        self._filled.pop(session_id, None)
        output = self.outputs.pop(session_id, None)
        if output is not None:
            self.size_bytes -= output.size_bytes
