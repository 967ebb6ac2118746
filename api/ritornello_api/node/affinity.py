"""Knows which workers still have a stored run in memory.

Such a worker is asked first when a message wakes the run, and gets only the new messages. The
record of this is called a stay. Stays are only in memory. If a stay gets lost, another worker may
get the run, and replays it.
"""

from collections import OrderedDict
from contextlib import suppress
from time import monotonic

from msgspec import DecodeError, Struct, msgpack

from ritornello_api.node.readonly import Session

_STAY_S = 3.0


class Stay(Struct):
    """A session, as its holder has it before the verdict."""

    session_id: int
    consumer: bytes
    epoch: int
    revision: int
    chunks: int
    seen: int

    def fits(self, session: Session) -> bool:
        """Whether the same consumer has the session again, with the same chunks."""
        is_back = session.consumer is not None and session.consumer.consumer_id == self.consumer
        # Storing, waking and handing out the session raise its revision by up to 3. So the revision
        # may not reveal one further change, but the number of chunks does.
        is_same = session.revision <= self.revision + 3 and 1 < len(session.chunks) == self.chunks
        return is_back and is_same and session.epoch == self.epoch + 1


class WorkerAffinity:
    """The stays of the last seconds, at all nodes."""

    def __init__(self) -> None:
        # By session id: the time at which the stay expires, and the stay. The oldest comes first.
        self._stays: OrderedDict[int, tuple[float, Stay]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._stays)

    def add(self, data: bytes) -> None:
        """Add an encoded `Stay`."""
        with suppress(DecodeError):  # nodes relay other things too
            stay = msgpack.decode(data, type=Stay)
            self._stays[stay.session_id] = monotonic() + _STAY_S, stay
            self._stays.move_to_end(stay.session_id)
            self._expire()

    def of(self, session_id: int) -> Stay | None:
        self._expire()
        return self._stays.get(session_id, (0, None))[1]

    def _expire(self) -> None:
        while self._stays and next(iter(self._stays.values()))[0] < monotonic():
            self._stays.popitem(last=False)
