"""Bounds the threads that go on after a worker of functions has given up on them.

Python cannot end a thread, and each may keep a connection to a database. Closing that connection is
no option: slow code that has charged a card could no longer save the order. So a worker bears a
limited number of such threads. Each further one blocks a slot, until any of them returns.

The limit is low only in a process that restarts when a slot stays blocked. Without a restart, a
few hung threads would block the worker for good.
"""

import threading
import time
from collections.abc import Callable, Hashable
from contextvars import ContextVar

from ritornello.common.log import Log

_log = Log("ritornello.worker")

# If the process never restarts, at least this many threads may hang before they block slots. A
# limit is needed because each thread keeps its memory and sockets.
_HUNG_MAX = 100


class HungThreads:
    """The hung threads of one worker. Any thread can use this."""

    # Whether the process restarts to end hung threads. Set this before the worker runs.
    will_restart = False

    def __init__(self, slots: int, add_slots: Callable[[int], None]) -> None:
        self.slots = slots  # of the whole worker
        self._add_slots = add_slots
        self._since_s: dict[Hashable, float] = {}  # since when each thread hangs, oldest first
        self._lock = threading.Lock()

    def __contains__(self, key: Hashable) -> bool:
        return key in self._since_s

    def __len__(self) -> int:
        return len(self._since_s)

    @property
    def limit(self) -> int:
        """The number of hung threads that block no slot."""
        return self.slots if self.will_restart else max(_HUNG_MAX, 2 * self.slots)

    @property
    def blocked(self) -> int:
        """The number of slots that are blocked."""
        return max(len(self) - self.limit, 0)

    @property
    def blocked_s(self) -> float:
        """How long the same threads have blocked a slot, or 0."""
        with self._lock:
            if not self.blocked:
                return 0
            return time.monotonic() - [*self._since_s.values()][self.limit]

    def add(self, key: Hashable) -> None:
        """Count a thread. Call this before the slot of its run is freed."""
        with self._lock:
            self._since_s[key] = time.monotonic()
            count = len(self)
            blocked = self.blocked
            if blocked:
                self._add_slots(-1)

        if blocked:
            _log.warning(
                "%d threads hang, and block %d of this worker's %d slots until they return. Set a "
                "timeout on the calls that hang",
                count,
                min(blocked, self.slots),
                self.slots,
                extra={"code": "threads_hung"},
            )

    def discard(self, key: Hashable) -> None:
        """Note that a thread has returned."""
        with self._lock:
            if key in self:
                was_blocked = self.blocked
                del self._since_s[key]
                if was_blocked:
                    self._add_slots(1)


hung_threads: ContextVar[HungThreads] = ContextVar("ritornello_hung_threads")
"""The hung threads of the worker that runs the current handler."""
