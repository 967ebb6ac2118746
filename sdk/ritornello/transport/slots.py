"""A worker's slots: which pushed sessions are being worked on, and which wait for that.

When the work on a session is over, its verdict *lends* the slot: the credit for the next session
follows in the same frame, so that one commit serves both. That session starts only when the slot is
freed, after the verdict's response and the hooks. So a crash repeats no additional work.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from ritornello.models import SessionView
from ritornello.transport.requests import FOREVER, Held

WAIT_MAX_S = 5.0  # a session that has waited this long is better off with another worker
# After that, no slot is lent for a while: a session that goes back too often loses its position.
_PAUSE_S = 60.0


class Arrival(NamedTuple):
    """A pushed session that has not started yet."""

    held: Held
    view: SessionView
    at_s: float
    is_partial: bool  # the core's thread must read its chunks first


class Slots:
    """The slots of one worker. Only `hand_over` may be called outside of the core's thread."""

    def __init__(self, start: Callable[[Arrival], None]) -> None:
        self._start = start
        self.on_several_waiting: Callable[[], None] = lambda: None
        self._lock = threading.RLock()  # also held during `start`, which keeps sessions in order
        self._count = 0
        self._busy: set[Held] = set()
        self._lent: set[Held] = set()  # a subset of `_busy`
        self._lends_from_s = -FOREVER
        # Sessions without a slot. Those that go back count until they have ended, or else their
        # successors could overtake them.
        self._unstarted: set[Held] = set()
        self.waiting: OrderedDict[Held, Arrival] = OrderedDict()

    @property
    def wanted(self) -> int:
        """How many more sessions the server may push."""
        with self._lock:
            return max(self._count - len(self._busy) + len(self._lent) - len(self._unstarted), 0)

    def resize(self, count: int) -> None:
        with self._lock:
            self._count = count
            self._start_waiting()

    def add(self, arrival: Arrival) -> None:
        """Start a session as soon as a slot is free."""
        with self._lock:
            self._unstarted.add(arrival.held)
            self.waiting[arrival.held] = arrival
            self._start_waiting()
            if len(self.waiting) > 1:
                self.on_several_waiting()

    def occupy(self, held: Held) -> bool:
        """Take a slot for work that needs no start. Returns False if all slots are busy."""
        with self._lock:
            if len(self._busy) >= self._count:
                return False
            self._busy.add(held)
            return True

    def lend(self, held: Held, now_s: float) -> None:
        """Want a successor for a session whose verdict is being sent."""
        with self._lock:
            if held in self._busy and now_s >= self._lends_from_s:
                self._lent.add(held)

    def end_loans(self) -> None:
        """Count lent slots as busy again."""
        with self._lock:
            self._lent.clear()

    def free(self, held: Held) -> None:
        """Free a session's slot, and start the next session. A second call has no effect."""
        with self._lock:
            self._busy.discard(held)
            self._lent.discard(held)
            self._start_waiting()

    def hand_over(self, held: Held) -> bool:
        """Free a lent slot without a thread switch. Returns False if the core's thread must."""
        with self._lock:
            if held not in self._lent:
                return False
            if self.waiting and next(iter(self.waiting.values())).is_partial:
                return False
            self.free(held)
            return True

    def drop_unstarted(self, held: Held) -> bool:
        """Forget a session that has ended without a slot. Returns False for any other."""
        if held not in self._unstarted:  # the usual case needs no lock
            return False
        with self._lock:
            self._unstarted.discard(held)
            self.waiting.pop(held, None)
        return True

    def pop_overdue(self, now_s: float) -> list[Held]:
        """Remove all waiting sessions if the first has waited too long, as behind a hung hook."""
        with self._lock:
            if not self.waiting or now_s < next(iter(self.waiting.values())).at_s + WAIT_MAX_S:
                return []
            self._lends_from_s = now_s + _PAUSE_S
            return self.pop_waiting()

    def pop_waiting(self) -> list[Held]:
        """Remove all waiting sessions, and want no others in their place."""
        with self._lock:
            sessions = [*self.waiting]
            self.waiting.clear()
            self.end_loans()
            return sessions

    def _start_waiting(self) -> None:
        while self.waiting and len(self._busy) < self._count:
            held, arrival = self.waiting.popitem(last=False)
            self._unstarted.discard(held)
            self._busy.add(held)
            self._start(arrival)
