"""Virtual time: a clock that jumps to the next scheduled call, and an event loop that uses it."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random
from typing import Any

BEGIN_MS = 1_800_000_000_000


class Wrong(Exception):
    """A run or a worker has behaved incorrectly."""


class Clock:
    """Makes scheduled calls one at a time, in the order of their times."""

    def __init__(self) -> None:
        self.now_ms = BEGIN_MS
        self._calls: list[tuple[int, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = count()

    def call_at(self, when_ms: int, call: Callable[..., object], *args: object) -> None:
        heappush(self._calls, (when_ms, next(self._numbers), call, args))

    def call_later(self, delay_ms: int, call: Callable[..., object], *args: object) -> None:
        self.call_at(self.now_ms + delay_ms, call, *args)

    def run_next(self, until_ms: float = inf) -> bool:
        """Make the next call, at its time. Returns False if there is none until `until_ms`."""
        if not self._calls or self._calls[0][0] > until_ms:
            return False
        when_ms, _, call, args = heappop(self._calls)
        self.now_ms = max(self.now_ms, when_ms)
        call(*args)
        return True

    def goes_first(self) -> bool:
        """Do something that comes before threads, if there is anything."""
        return False

    def advance(self) -> None:
        """Make the next call, because nothing else can happen."""
        if not self.run_next():
            raise Wrong("everything waits for ever")


class Loop(asyncio.BaseEventLoop):
    """An event loop without I/O. Threads take no time.

    When no callback is ready, the oldest thread ends, or else one timer fires. With `noise`, any
    thread may also end between two callbacks, and so may a timer that is due.
    """

    _ready: deque[asyncio.Handle]

    def __init__(self, clock: Clock, noise: Random | None = None) -> None:
        super().__init__()
        self._clock = clock
        self._noise = noise
        self._threads: list[tuple[asyncio.Future[Any], Callable[[], Any]]] = []
        self.errors: list[str] = []  # of callbacks

    def time(self) -> float:
        return (self._clock.now_ms - BEGIN_MS) / 1000

    def call_at(  # type: ignore[override]
        self, when: float, call: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, call, args, self, context)
        self._clock.call_at(BEGIN_MS + round(1000 * when), self._ready.append, handle)
        return handle

    def run_in_executor(self, _: Any, call: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        self._threads.append((self.create_future(), lambda: call(*args)))
        return self._threads[-1][0]

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if "handle" in context:  # the others are errors of tasks that nobody awaits
            self.errors.append(f"{context['message']}: {context.get('exception')!r}")

    def run_while(self, goes_on: Callable[[], object]) -> None:
        """Run the loop, then cancel the tasks that are left, and close it."""
        asyncio._set_running_loop(self)
        try:
            while goes_on():
                self._go_round()
        finally:
            while left := asyncio.all_tasks(self):
                for one in left:
                    one.cancel()
                while self._ready:
                    self._run_ready()
            asyncio._set_running_loop(None)
            self.close()

    def _go_round(self) -> None:
        noise = self._noise
        if not self._ready and self._clock.goes_first():
            pass
        elif self._threads and (not self._ready or (noise and noise.random() < 0.1)):
            result, call = self._threads.pop(noise.randrange(len(self._threads)) if noise else 0)
            if not result.done():
                result.set_result(call())
        elif not self._ready:
            self._clock.advance()
        elif noise and noise.random() < 0.2:
            self._clock.run_next(self._clock.now_ms)
        self._run_ready()

    def _run_ready(self) -> None:
        for _ in range(len(self._ready)):
            handle = self._ready.popleft()
            if not handle.cancelled():
                handle._run()

    def _write_to_self(self) -> None:
        """No other thread needs to wake this loop."""
