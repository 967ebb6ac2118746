"""A worker's slots: which pushed sessions are being worked on, and which wait for that.

When the work on a session is over, its verdict *lends* the slot: the credit for the next session
follows in the same frame, so that one commit serves both. The next session starts only when the
slot is freed, after the verdict's response and the hooks. So a crash repeats no additional work.

A worker can also want *spare* sessions, which wait for a slot: see `prefetch`. A batch handler has
no slots, and forms its batches from the waiting sessions.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable

from msgspec import Struct

from ritornello.models import SessionView
from ritornello.transport.requests import FOREVER, Held

WAIT_MAX_S = 5.0  # a session that has waited this long is better off with another worker
# After that, no slot is lent for a while: a session that goes back too often loses its position.
_PAUSE_S = 60.0
WAITING_BYTES_MAX = 64 << 20  # further spare sessions go back


class Arrival(Struct):
    """A pushed session that has not started yet."""

    held: Held
    view: SessionView
    at_s: float
    is_partial: bool  # the core's thread must read its chunks first
    size_bytes: int


def size_of(view: SessionView) -> int:
    """The bytes of a session's chunks and messages."""
    size_bytes = sum(map(len, view.chunks))
    for message in view.messages:
        size_bytes += len(message.data)
    return size_bytes


class Slots:
    """The slots of one worker. Only `hand_over` and `pass_on` are for any thread."""

    def __init__(self, start: Callable[[Arrival], None]) -> None:
        self._start = start
        self.on_several_waiting: Callable[[], None] = lambda: None
        self.on_waiting: Callable[[Arrival], None] | None = None
        self.lock = threading.RLock()  # also held during `start`, which keeps sessions in order
        self._count = 0
        self.spare = 0  # how many sessions are wanted beyond the slots
        self.wait_max_s = WAIT_MAX_S

        self._busy: set[Held] = set()
        self._finished: set[Held] = set()  # they have left their slots; their verdicts are pending
        self._lent: set[Held] = set()  # a subset of `_busy` and `_finished`
        self._lends_from_s = -FOREVER
        # Sessions without a slot. Those that go back count until they have ended, or else their
        # successors could overtake them.
        self._unstarted: set[Held] = set()
        self.waiting: OrderedDict[Held, Arrival] = OrderedDict()
        self.waiting_bytes = 0
        self._has_had_partial = False  # only workers of functions get partial sessions

    @property
    def wanted(self) -> int:
        """How many more sessions the server may push."""
        with self.lock:
            present = len(self._busy) + len(self._finished) + len(self._unstarted)
            return max(self._count + self.spare + len(self._lent) - present, 0)

    @property
    def is_returning(self) -> bool:
        """Whether sessions are going back. No other may come meanwhile, and overtake them."""
        with self.lock:
            return len(self._unstarted) > len(self.waiting)

    @property
    def has_several(self) -> bool:
        """Whether several sessions are running or waiting."""
        return len(self._busy) + len(self.waiting) > 1

    @property
    def can_gather(self) -> bool:
        """Whether a verdict may wait for others. Its credit must come before the work runs out."""
        # Unsent verdicts may hold back the credit for a quarter of the spare sessions.
        unsent = len(self._finished) - len(self._lent)
        return bool(self.waiting) and 4 * unsent <= self.spare

    @property
    def overdue_s(self) -> float:
        """When the first waiting session must go back."""
        with self.lock:
            first = next(iter(self.waiting.values()), None)
            return FOREVER if first is None else first.at_s + self.wait_max_s

    def resize(self, count: int) -> None:
        with self.lock:
            self._count = count
            self._start_waiting()

    def add(self, arrival: Arrival) -> bool:
        """Start a session as soon as a slot is free. Returns False if it must go back."""
        with self.lock:
            is_returning = len(self._unstarted) > len(self.waiting)
            if not self.waiting and not is_returning and len(self._busy) < self._count:
                self._busy.add(arrival.held)
                self._start(arrival)
                return True

            self._unstarted.add(arrival.held)
            if is_returning:
                return False
            if self.spare and self.waiting_bytes > WAITING_BYTES_MAX:
                self.spare = min(self.spare, len(self.waiting))
                self.end_loans()  # Their credit would fetch this session again at once.
                return False

            self.waiting[arrival.held] = arrival
            self.waiting_bytes += arrival.size_bytes
            self._has_had_partial |= arrival.is_partial
            if self.on_waiting is not None:
                self.on_waiting(arrival)
            elif len(self.waiting) > 1:
                self.on_several_waiting()
            return True

    def take(self, sessions: Iterable[Held]) -> None:
        """Remove waiting sessions that need no slot, and want others in their place."""
        with self.lock:
            for held in sessions:
                self._unstarted.discard(held)
                self.waiting_bytes -= self.waiting.pop(held).size_bytes

    def occupy(self, held: Held) -> bool:
        """Take a slot for work that needs no start. Returns False if all slots are busy."""
        with self.lock:
            if len(self._busy) >= self._count:
                return False
            self._busy.add(held)
            return True

    def lend(self, sessions: Iterable[Held], now_s: float) -> None:
        """Want successors for sessions whose verdicts are being sent."""
        with self.lock:
            self._start_waiting()  # in the slots that `pass_on` has left free
            if now_s < self._lends_from_s:
                return
            for held in sessions:
                if held in self._busy or held in self._finished:
                    self._lent.add(held)

    def end_loans(self) -> None:
        """Count lent slots as busy again."""
        with self.lock:
            self._lent.clear()

    def free(self, held: Held) -> None:
        """Free a session's slot, and start the next session. A second call has no effect."""
        with self.lock:
            self._busy.discard(held)
            self._finished.discard(held)
            self._lent.discard(held)
            self._start_waiting()

    def pass_on(self, held: Held, finished_max: int) -> bool:
        """Give up a slot before its session's verdict is answered. `free` must follow.

        Returns False if too many verdicts are pending, because a crash repeats their work.
        """
        with self.lock:
            if held not in self._busy or len(self._finished) >= finished_max:
                return False
            self._busy.remove(held)
            self._finished.add(held)
            # Otherwise the slot stays free until the verdict is sent, so that the worker goes idle.
            # A busy event loop takes the GIL back after each turn, before the core's thread has got
            # it, and would use up all sessions before more are requested.
            if self.can_gather and not self._is_next_partial:
                self._start_next()
            return True

    def hand_over(self, held: Held) -> bool:
        """Free a lent slot without a thread switch. Returns False if the core's thread must."""
        with self.lock:
            if held not in self._lent:
                return False
            if held in self._finished:  # it has no slot to free
                self._finished.remove(held)
                self._lent.remove(held)
                return True
            if self.waiting and self._is_next_partial:
                return False
            self._busy.remove(held)
            self._lent.remove(held)
            if self.waiting:
                self._start_next()
            return True

    def drop_unstarted(self, held: Held) -> bool:
        """Forget a session that has ended without a slot. Returns False for any other."""
        if held not in self._unstarted:  # the usual case needs no lock
            return False
        with self.lock:
            self._unstarted.discard(held)
            if (arrival := self.waiting.pop(held, None)) is not None:
                self.waiting_bytes -= arrival.size_bytes
        return True

    def pop_overdue(self, now_s: float) -> list[Held]:
        """Remove all waiting sessions if the first has waited too long, as behind a hung hook."""
        with self.lock:
            if now_s < self.overdue_s:
                return []
            if self.wait_max_s == WAIT_MAX_S:  # only lent slots made them wait
                self._lends_from_s = now_s + _PAUSE_S
            return self.pop_waiting()

    def pop_waiting(self) -> list[Held]:
        """Remove all waiting sessions, and want no others in their place."""
        with self.lock:
            sessions = [*self.waiting]
            self.waiting.clear()
            self.waiting_bytes = 0
            self.spare = 0
            self.end_loans()
            return sessions

    @property
    def _is_next_partial(self) -> bool:
        return self._has_had_partial and next(iter(self.waiting.values())).is_partial

    def _start_waiting(self) -> None:
        while self.waiting and len(self._busy) < self._count:
            self._start_next()

    def _start_next(self) -> None:
        if len(self._busy) < self._count:  # `resize` may have taken the slot away
            held, arrival = self.waiting.popitem(last=False)
            self.waiting_bytes -= arrival.size_bytes
            self._unstarted.discard(held)
            self._busy.add(held)
            self._start(arrival)
