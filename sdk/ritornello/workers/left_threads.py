"""The calls in threads of each session, so that a retry does not run beside an earlier attempt.

A thread cannot be interrupted, so it can outlast its attempt's timeout or lease.
"""

import asyncio
import threading
from collections.abc import Hashable, Sequence

from ritornello.common import forks
from ritornello.common.clock import now_s
from ritornello.sessions.session_base import HeldSession
from ritornello.transport.requests import Held

POLL_S = 0.02  # a future for each call would slow down every `def` handler
_STILL_RUNS = "a thread of an earlier attempt still runs"


class ThreadCalls:
    """The unfinished calls of this process. Any thread can use this."""

    def __init__(self) -> None:
        self._begin()
        forks.resets.append(self._begin)

    def _begin(self) -> None:
        self._by_id: dict[str, dict[Hashable, HeldSession]] = {}
        self._lock = threading.Lock()

    def add(self, sessions: Sequence[HeldSession], call: Hashable) -> None:
        with self._lock:
            for session in sessions:
                self._by_id.setdefault(session.id, {})[call] = session

    def discard(self, sessions: Sequence[HeldSession], call: Hashable) -> None:
        with self._lock:
            for session in sessions:
                calls = self._by_id.get(session.id, {})
                calls.pop(call, None)
                if not calls:
                    self._by_id.pop(session.id, None)

    def left_before(self, sessions: Sequence[HeldSession]) -> list[Held]:
        """The earlier attempts that have ended without a verdict, and still have a call."""
        return [
            earlier._core_held
            for session in sessions
            for earlier in [*self._by_id.get(session.id, {}).values()]
            if earlier is not session
            and not earlier._has_verdict
            and earlier._view.created_ms == session._view.created_ms  # ids repeat between clusters
        ]


thread_calls = ThreadCalls()


async def wait_for_left(sessions: Sequence[HeldSession]) -> None:
    """Wait for the calls of earlier attempts, at most for their time limit. Raises TimeoutError."""
    begun_s = now_s()
    while left := thread_calls.left_before(sessions):
        await asyncio.sleep(POLL_S)
        is_late = now_s() - begun_s >= min(min(held.total_s, held.progress_s) for held in left)
        if is_late or not any(session.is_held for session in sessions):
            for session in sessions:
                session._trouble = _STILL_RUNS
            raise TimeoutError(_STILL_RUNS)
