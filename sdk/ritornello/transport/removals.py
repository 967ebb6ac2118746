"""Bulk removal: a short cut for the most common verdict, if nobody waits for its response.

It sends the same `remove` as a `Request` does, but handles only a success over a working
connection. In any other case, the session is held again, and its owner gives an ordinary verdict.
"""

from collections import deque
from collections.abc import Callable, Iterator

from ritornello.transport import frames
from ritornello.transport.frames import Message
from ritornello.transport.requests import Held, Stage

REQUEST_BYTES = 100  # an upper bound

# A session, and its callback. That gets the response, or None if an ordinary verdict must follow.
Removal = tuple[Held, Callable[[Message | None], None]]


class Removals:
    """The removals of one consumer, in the core's thread."""

    def __init__(self, seqs: Iterator[int], forget: Callable[[Held], None]) -> None:
        self._seqs = seqs
        self._forget = forget
        self.unsent: deque[Removal] = deque()
        self.sent: dict[int, Removal] = {}  # by `seq`

    @property
    def is_pending(self) -> bool:
        return bool(self.unsent or self.sent)

    def add(self, removal: Removal) -> None:
        """Queue a removal, unless its session has other requests, or has had a failure."""
        held, on_response = removal
        is_plain = held.current is None and not held.waiting and not held.failures
        if is_plain and held.stage is Stage.HELD and held.is_resumed:
            held.stage = Stage.ENDING
            self.unsent.append(removal)
        else:
            on_response(None)

    def take(self, count_max: int) -> tuple[list[bytes], list[Held]]:
        """Encode the next removals for a frame. Also returns their sessions."""
        parts = []
        sessions = []
        for _ in range(min(count_max, len(self.unsent))):
            removal = self.unsent.popleft()
            held = removal[0]
            seq = next(self._seqs)
            self.sent[seq] = removal
            fields = {"op": "remove", "id": held.id, "epoch": held.epoch, "seq": seq}
            parts.append(frames.encode(fields))
            sessions.append(held)
        return parts, sessions

    def on_response(self, message: Message) -> bool:
        """Returns False if the response is for another request."""
        removal = self.sent.pop(message.seq, None)
        if removal is None:
            return False
        if message.error is not None:
            _give_up(removal)
            return True

        held, on_response = removal
        held.stage = Stage.OVER
        self._forget(held)
        on_response(message)
        return True

    def end_connection(self) -> None:
        """A repeat is harmless: if the first copy was applied, the session seems to be lost."""
        removals = [*self.sent.values(), *self.unsent]
        self.sent.clear()
        self.unsent.clear()
        for removal in removals:
            _give_up(removal)


def _give_up(removal: Removal) -> None:
    held, on_response = removal
    if held.stage is Stage.ENDING:
        held.stage = Stage.HELD
    on_response(None)
