"""Bounds the time that all clients together get in one turn of the event loop.

Without this, a turn grows with the number of busy connections, until the followers miss the
leader's heartbeats. The bound is a time, because requests differ a thousandfold in cost.

Work is done at once while the turn has time left. Otherwise its task queues. The tasks at the front
share the next turn equally, so a client with little work waits for one round, however much work the
others have. A task that waits reads nothing, so TCP slows its client down.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import islice
from time import perf_counter, thread_time

TURN_S = 0.01
_WOKEN_MAX = 256  # tasks that share one turn, because waking them takes time too


class Turns:
    """The time for clients, which all connections of a node share."""

    def __init__(self) -> None:
        self.clock: Callable[[], float] = perf_counter
        self.cpu_clock: Callable[[], float] = thread_time  # too slow to read for each request
        # The deadline for work. Hot paths compare it with `clock` themselves, to save a call.
        self.end_s = 0.0
        self._cpu_end_s = 0.0
        self._turn_end_s = 0.0
        self._share_s = TURN_S
        self._has_begun = False  # whether this turn has got its time; always true while tasks wait
        self._queue: OrderedDict[asyncio.Event, None] = OrderedDict()
        self._tasks: set[asyncio.Task[None]] = set()

    def is_spent(self) -> bool:
        """Whether work must wait for a later turn."""
        now_s = self.clock()
        if now_s <= self.end_s:
            return False

        # More time is handed out only when the last has run out, so most turns cost no callback.
        cpu_s = self.cpu_clock()
        if not self._has_begun:
            self._has_begun = True
            self._cpu_end_s = cpu_s + TURN_S
            asyncio.get_running_loop().call_soon(self._end)

        # Time in which the process did not run is no reason to queue.
        if cpu_s >= self._cpu_end_s:
            return True
        self.end_s = now_s + self._cpu_end_s - cpu_s
        return False

    async def wait(self) -> None:
        """Return when there is time for more work, perhaps at once."""
        if not self.is_spent():
            return

        woken = asyncio.Event()
        self._queue[woken] = None
        try:
            await woken.wait()
            while self.clock() > self._turn_end_s:  # earlier tasks took longer than their shares
                woken.clear()
                await woken.wait()
        finally:
            del self._queue[woken]
        self.end_s = min(self.clock() + self._share_s, self._turn_end_s)

    async def pause(self, least_s: float = 0) -> None:
        """Yield between two slices of a long task, and wait for a share of a turn."""
        await asyncio.sleep(least_s)
        await self.wait()

    def for_each[T](self, action: Callable[[T], object], targets: Iterable[T]) -> None:
        """Call `action` with each target, in order: now while there is time, and then later."""
        remaining = deque(targets)  # frees each target when it is done, and not all at the end
        while remaining and not self.is_spent():
            action(remaining.popleft())
        if remaining:
            task = asyncio.create_task(self._continue(action, remaining))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _continue[T](self, action: Callable[[T], object], remaining: deque[T]) -> None:
        while remaining:
            await self.wait()
            action(remaining.popleft())

    def _begin(self) -> None:
        """Hand out the time of a turn to the tasks that were woken for it."""
        self._turn_end_s = self.clock() + TURN_S
        asyncio.get_running_loop().call_soon(self._end)

    def _end(self) -> None:
        if not self._queue:
            self._has_begun = False
            return

        # The loop calls `_begin` right before these tasks, after it has polled its sockets.
        asyncio.get_running_loop().call_soon(self._begin)
        self._share_s = TURN_S / min(len(self._queue), _WOKEN_MAX)
        for woken in islice(self._queue, _WOKEN_MAX):
            woken.set()
