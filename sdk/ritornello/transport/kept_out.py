"""The sessions that poison isolation has handed back from a worker, and when they return.

Each returns after a delay, so that an idle worker can take it. But if the session that keeps them
out ends sooner, the worker *recalls* the next one into its slot.
"""

import threading
from collections import OrderedDict
from typing import NamedTuple

from ritornello.models import SessionView
from ritornello.runs.failures import is_death
from ritornello.runs.records import CONTINUES_LATER
from ritornello.transport.requests import FOREVER, Held, Stage

PAUSE_S = 0.25  # the time in which sessions that arrive together are handed back

_DELAY_MIN_S = 1.0
# Sessions return to the head of their queue. If they did so more often, they could starve it.
_DELAY_EACH_S = 0.05
# They return in groups. A recalled session needs a pause only while a group may be in flight.
_GROUP_S = 2.0
_FORGET_S = 60.0  # another worker has taken a session that is this late


def has_lost_worker(view: SessionView) -> bool:
    """Whether the session's last attempt has ended with the death of its worker."""
    for end in reversed(view.history):
        if end.cause != "shutdown":  # a hand-back is no attempt
            return is_death(end.cause, end.reason)
        if end.reason.startswith(CONTINUES_LATER):  # the handler has run, and its worker survived
            return False
    return False


class Absent(NamedTuple):
    held: Held  # it has the revision after the hand-back
    theme: int
    due_s: float


class KeptOut:
    """The handed-back sessions of one worker. Any thread can use it."""

    def __init__(self) -> None:
        self.return_rate = 1.0  # a worker that fetches many sessions at once bears more returns
        self._lock = threading.Lock()
        self._absent: OrderedDict[str, Absent] = OrderedDict()  # by id, oldest hand-back first
        self._added_s = -FOREVER
        self._group_due_s = -FOREVER  # when the last hand-back returns
        self._recalled_id = ""
        self._last_added: Held | None = None

    def is_leaving(self, now_s: float) -> bool:
        """Whether a crash could count against the last hand-back, or against its successors."""
        last = self._last_added
        if last is None:
            return False
        return last.stage is not Stage.OVER or now_s < self._added_s + PAUSE_S

    @property
    def _first_due_s(self) -> float:
        return next((absent.due_s for absent in self._absent.values()), FOREVER)

    def add(self, held: Held, theme: int, now_s: float) -> float:
        """Note a session that is about to be handed back. Returns its delay."""
        with self._lock:
            self._absent.pop(held.id, None)
            while self._first_due_s < now_s - _FORGET_S:
                self._absent.popitem(last=False)

            each_s = _DELAY_EACH_S / self.return_rate
            due_s = now_s + max(len(self._absent) * each_s, _DELAY_MIN_S)
            if abs(due_s - self._group_due_s) >= _GROUP_S or self._group_due_s < now_s + PAUSE_S:
                self._group_due_s = due_s
            self._absent[held.id] = Absent(held, theme, self._group_due_s)
            self._added_s = now_s
            self._last_added = held
            return self._group_due_s - now_s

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
        """How long the neighbours of a suspect that stays may still be in flight."""
        with self._lock:
            if held.id != self._recalled_id:
                return PAUSE_S

            # A recalled session comes alone, unless another has just left, or is nearly due.
            self._recalled_id = ""
            last_arrival_s = self._added_s
            if self._first_due_s < now_s + PAUSE_S:
                last_arrival_s = max(self._first_due_s, now_s)
            return max(last_arrival_s + PAUSE_S - now_s, 0)
