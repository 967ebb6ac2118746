"""Finds the longest turns of the event loop, and the code that they ran."""

import asyncio
import gc
import sys
import threading
import time
from collections import defaultdict
from traceback import walk_stack
from types import FrameType
from typing import NamedTuple, Self

_BEAT_S = 0.002
_LONG_S = 0.01  # shorter turns are not sampled
_COLLECTOR = "garbage collector"


class Turn(NamedTuple):
    took_ms: float
    did: str  # where most of the time went: the outermost and the innermost of our functions


class LoopWatch:
    """Watches the running event loop, as a context manager.

    A turn is measured as the delay of a timer. So it includes the time in which other threads had
    the interpreter, and garbage collections.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._beat_s = time.perf_counter()
        self._spent_s: defaultdict[str, float] = defaultdict(float)  # in the current turn
        self._found: list[Turn] = []
        self._collecting_s = 0.0  # when the current garbage collection began
        self._is_over = False

    def __enter__(self) -> Self:
        self._beat()
        gc.callbacks.append(self._collected)
        threading.Thread(target=self._sample, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over = True
        gc.callbacks.remove(self._collected)

    def take(self, count: int) -> list[Turn]:
        """The longest turns since the last call, longest first."""
        found, self._found = self._found, []
        return sorted(found, reverse=True)[:count]

    def _beat(self) -> None:
        now_s = time.perf_counter()
        took_s, self._beat_s = now_s - self._beat_s, now_s
        spent_s, self._spent_s = dict(self._spent_s), defaultdict(float)
        if took_s >= _LONG_S:
            collected_ms = spent_s.pop(_COLLECTOR, 0.0) * 1000
            did = max(spent_s, key=spent_s.__getitem__, default="unknown")
            if collected_ms >= 1:
                did += f" ({_COLLECTOR}: {collected_ms:.0f} ms)"
            self._found.append(Turn(took_s * 1000, did))
        if not self._is_over:
            self._loop.call_later(_BEAT_S, self._beat)

    def _collected(self, phase: str, _info: dict[str, int]) -> None:
        if phase == "start":
            self._collecting_s = time.perf_counter()
        else:
            self._spent_s[_COLLECTOR] += time.perf_counter() - self._collecting_s

    def _sample(self) -> None:
        """Runs in a thread, which gets the interpreter right after a long call into C."""
        sampled_s = time.perf_counter()
        while not self._is_over:
            time.sleep(_LONG_S)
            now_s = time.perf_counter()
            if now_s - self._beat_s >= _LONG_S:
                frame = sys._current_frames()[self._loop_thread]  # noqa: SLF001 - documented
                self._spent_s[_place_of(frame)] += now_s - max(sampled_s, self._beat_s)
            sampled_s = now_s


def _place_of(frame: FrameType) -> str:
    ours = [
        one.f_code.co_qualname
        for one, _ in walk_stack(frame)
        if one.f_globals["__name__"].startswith("ritornello")
    ]
    return " > ".join(dict.fromkeys([ours[-1], ours[0]])) if ours else "another thread"
