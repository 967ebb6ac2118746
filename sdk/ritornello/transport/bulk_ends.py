"""A short cut for the verdicts `remove` and `finish`, if nobody waits for their responses.

It sends the same fields as a `Request` does, but handles only a success over a working connection.
In any other case, the session is held again, and its owner gives an ordinary verdict.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from ritornello.transport import frames
from ritornello.transport.frames import Message
from ritornello.transport.requests import Held, Stage


class BulkEnd(Protocol):
    """The verdict of one session."""

    held: Held
    fields: dict[str, Any]

    def done(self, response: Message | None, /) -> None:
        """Gets None if an ordinary verdict must follow."""


class BulkEnds:
    """The pending ends of one consumer, in the core's thread."""

    def __init__(self, seqs: Iterator[int], forget: Callable[[Held], None]) -> None:
        self._seqs = seqs
        self._forget = forget
        self.unsent: deque[BulkEnd] = deque()
        self.sent: dict[int, BulkEnd] = {}  # by `seq`

    @property
    def is_pending(self) -> bool:
        return bool(self.unsent or self.sent)

    def add(self, end: BulkEnd) -> None:
        """Queue an end, unless its session has other requests, or has had a failure."""
        held = end.held
        is_plain = held.current is None and not held.waiting and not held.failures
        if is_plain and held.stage is Stage.HELD and held.is_resumed:
            held.stage = Stage.ENDING
            self.unsent.append(end)
        else:
            end.done(None)

    def take(self, count_max: int, free_bytes: int) -> tuple[list[bytes], list[Held]]:
        """Encode the next ends for an empty frame. Also returns their sessions."""
        parts: list[bytes] = []
        sessions = []
        for _ in range(min(count_max, len(self.unsent))):
            end = self.unsent.popleft()
            end.fields["seq"] = seq = next(self._seqs)
            part = frames.encode(end.fields)

            if len(part) <= free_bytes:
                free_bytes -= len(part)
                self.sent[seq] = end
                parts.append(part)
                sessions.append(end.held)
            elif parts:
                self.unsent.appendleft(end)
                break
            else:  # it fits no frame
                _give_up(end)
        return parts, sessions

    def on_response(self, message: Message) -> bool:
        """Returns False if the response is for another request."""
        end = self.sent.pop(message.seq, None)
        if end is None:
            return False
        if message.error is not None:
            _give_up(end)
            return True

        end.held.stage = Stage.OVER
        self._forget(end.held)
        end.done(message)
        return True

    def end_connection(self) -> None:
        """A repeat is harmless: if the first copy was applied, the session seems to be lost."""
        ends = [*self.sent.values(), *self.unsent]
        self.sent.clear()
        self.unsent.clear()
        for end in ends:
            _give_up(end)


def _give_up(end: BulkEnd) -> None:
    if end.held.stage is Stage.ENDING:
        end.held.stage = Stage.HELD
    end.done(None)
