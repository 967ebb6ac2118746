"""The sessions that poison isolation has handed back from a worker, and when they return.

Each returns after a delay, so that an idle worker can take it. But if the session that keeps them
out ends sooner, the worker *recalls* the next one into its slot.
"""

import threading
from collections import OrderedDict
from typing import NamedTuple

from ritornello.transport.requests import FOREVER, Held

PAUSE_S = 0.25  # the time in which sessions that arrive together are handed back

_DELAY_MIN_S = 1.0
# Sessions return to the head of their queue. If they did so more often, they could starve it.
_DELAY_EACH_S = 0.05
_FORGET_S = 60.0  # another worker has taken a session that is this late


class Absent(NamedTuple):
    held: Held  # it has the revision after the hand-back
    theme: int
    due_s: float


class KeptOut:
    """The handed-back sessions of one worker. Any thread can use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._absent: OrderedDict[str, Absent] = OrderedDict()  # by id, oldest hand-back first
        self._added_s = -FOREVER
        self._recalled_id = ""

    @property
    def _first_due_s(self) -> float:
        return next((absent.due_s for absent in self._absent.values()), FOREVER)

    def add(self, held: Held, theme: int, now_s: float) -> float:
        """Note a session that is about to be handed back. Returns its delay."""
        with self._lock:
            self._absent.pop(held.id, None)
            while self._first_due_s < now_s - _FORGET_S:
                self._absent.popitem(last=False)

            delay_s = max(len(self._absent) * _DELAY_EACH_S, _DELAY_MIN_S)
            self._absent[held.id] = Absent(held, theme, now_s + delay_s)
            self._added_s = now_s
            return delay_s

    def recall(self) -> Absent | None:
        """Remove the session that has waited longest."""
        with self._lock:
            if not self._absent:
                return None
            self._recalled_id, absent = self._absent.popitem(last=False)
            return absent

    def discard(self, held: Held) -> None:
        """Forget a session that has returned, and stays."""
        with self._lock:
            self._absent.pop(held.id, None)

    def pause_s(self, held: Held, now_s: float) -> float:
        """How long the neighbours of a session that stays may still be in flight."""
        with self._lock:
            if held.id != self._recalled_id:
                return PAUSE_S

            # A recalled session comes alone, unless another has just left, or is nearly due.
            self._recalled_id = ""
            last_arrival_s = self._added_s
            if self._first_due_s < now_s + PAUSE_S:
                last_arrival_s = max(self._first_due_s, now_s)
            return max(last_arrival_s + PAUSE_S - now_s, 0)
