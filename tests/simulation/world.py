"""Virtual time: one queue of calls for all nodes, in an order that the seed decides."""

import heapq
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from pysyncobj import syncobj


class Call:
    """A scheduled call. A cancelled call stays in the queue, and does nothing."""

    __slots__ = ("arguments", "callback", "is_cancelled")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self.callback = callback
        self.arguments = arguments
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class World:
    """The virtual time, and the queue of scheduled calls."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now_s = 1000.0
        self.wall_offset_s = 1_700_000_000.0
        self.steps = 0
        self._queue: list[tuple[float, int, Call]] = []
        self._number = 0

    def at(self, delay_s: float, callback: Callable[..., object], *arguments: Any) -> Call:
        call = Call(callback, arguments)
        self._number += 1
        heapq.heappush(self._queue, (self.now_s + max(delay_s, 0.0), self._number, call))
        return call

    def step(self, until_s: float) -> bool:
        """Run the next call, if it is due by `until_s`. Returns whether a call was due."""
        while self._queue:
            when_s, _, call = self._queue[0]
            if when_s > until_s:
                break
            heapq.heappop(self._queue)
            self.now_s = max(self.now_s, when_s)
            if not call.is_cancelled:
                self.steps += 1
                call.callback(*call.arguments)
                return True
        self.now_s = max(self.now_s, until_s)
        return False

    def run(self, seconds: float) -> None:
        """Let time pass, and run all calls that are due."""
        until_s = self.now_s + seconds
        while self.step(until_s):
            pass


class VirtualHost:
    """The clock and the timers of one process of a node. The timers end with the process."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.has_moved = True  # whether a call has run since the invariants were last checked
        self._is_alive = True
        self._paused_until_s = 0.0
        self._backlog: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()

    def time(self) -> float:
        return self._world.now_s

    def wall_ms(self, skew_ms: int) -> int:
        return int((self._world.now_s + self._world.wall_offset_s) * 1000) + skew_ms

    def call_soon(self, callback: Callable[..., object], /, *arguments: Any) -> Call:
        return self._world.at(0.0, self._call, callback, arguments)

    def call_later(
        self, delay: float, callback: Callable[..., object], /, *arguments: Any
    ) -> HostTimer:
        timer = HostTimer()
        self._world.at(delay, self._fire, timer, callback, arguments)
        return timer

    def die(self) -> None:
        self._is_alive = False

    @property
    def is_paused(self) -> bool:
        return self._world.now_s < self._paused_until_s or bool(self._backlog)

    def pause(self, pause_s: float) -> None:
        """Delay all calls of this process for a while, as if it was suspended."""
        until_s = self._world.now_s + pause_s
        if until_s > self._paused_until_s:
            self._paused_until_s = until_s
            self._world.at(pause_s, self._wake)

    def run(self, callback: Callable[..., object], *arguments: Any) -> None:
        """Run a call that comes from outside the node. During a pause, delay it until the end.

        If the process has ended, drop the call.
        """
        self._call(callback, arguments)

    def _call(self, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        if not self._is_alive:
            return
        if self._backlog or self._world.now_s < self._paused_until_s:
            self._backlog.append((callback, arguments))
        else:
            self.has_moved = True
            callback(*arguments)

    def _fire(
        self, timer: HostTimer, callback: Callable[..., object], arguments: tuple[Any, ...]
    ) -> None:
        if not timer.is_cancelled:
            self._call(self._run_timer, (timer, callback, arguments))

    def _run_timer(
        self, timer: HostTimer, callback: Callable[..., object], arguments: tuple[Any, ...]
    ) -> None:
        if not timer.is_cancelled:
            callback(*arguments)

    def _wake(self) -> None:
        """Run the delayed calls, one in each step."""
        if self._is_alive and self._backlog and self._world.now_s >= self._paused_until_s:
            callback, arguments = self._backlog.popleft()
            self.has_moved = True
            callback(*arguments)
            if self._backlog:
                self._world.at(0.0, self._wake)


class HostTimer:
    __slots__ = ("is_cancelled",)

    def __init__(self) -> None:
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


@contextmanager
def library_clock(clock: Callable[[], float]) -> Iterator[None]:
    """Replace the clock of PySyncObj (in seconds) inside the context."""
    before = syncobj.monotonicTime
    syncobj.monotonicTime = clock
    try:
        yield
    finally:
        syncobj.monotonicTime = before
