"""Requests that wait until a session is done, parked or removed, or has published a value.

The waiting requests are kept in a dictionary by session id, so that each event of a batch needs
only one lookup, no matter how many requests are waiting.
"""

import asyncio
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import chain

from msgspec import UNSET, UnsetType

from ritornello_api.node.gateway import Gateway
from ritornello_api.schemas.identifiers import session_number
from ritornello_api.schemas.problems import ResultNotKept
from ritornello_api.schemas.requests import Part
from ritornello_api.schemas.responses import SessionView
from ritornello_cluster.failures import Stopping
from ritornello_state import Applied, EventKind, Failure
from ritornello_state.errors import Overloaded
from ritornello_state.operations import Target

ENDINGS_MAX = 262_144  # maximum number of waiting requests at one node
CONSUMER_ENDINGS_MAX = ENDINGS_MAX // 8  # maximum for one consumer
RETRY_AFTER_MS = 1000
_AWAITED = frozenset((EventKind.DONE, EventKind.PARKED, EventKind.REMOVED, EventKind.PUBLISHED))
_ENDED = frozenset(("done", "parked"))

ResultCallback = Callable[["EndWaiter", SessionView | Failure | None], object]


@dataclass(eq=False, slots=True)
class EndWaiter:
    """A request that waits for a session to end."""

    callback: ResultCallback
    part: Part | None = None
    is_over: bool = False
    session_id: int = 0  # 0 until the session was found
    timer: asyncio.TimerHandle | None = None
    # Set by the event that ends the wait. The answer may follow some turns and changes later.
    outcome: SessionView | Failure | UnsetType | None = UNSET


class EndWaiters:
    """All requests at this node that wait for a session to end."""

    def __init__(self, gateway: Gateway, loop: asyncio.AbstractEventLoop) -> None:
        self._gateway = gateway
        self._loop = loop
        self._waiting: dict[int, dict[EndWaiter, None]] = {}  # by session; empty ones are removed
        self._count = 0
        self._is_stopped = False
        gateway.work_watchers.append(self)

    def __len__(self) -> int:
        return self._count

    def read(
        self,
        target: Target,
        wait_ms: int,
        callback: ResultCallback,
        *,
        is_stale: bool = False,
        timeout_ms: int | None = None,
        part: Part | None = None,
    ) -> EndWaiter:
        """Read a session like `Gateway.session`, once it has ended or `wait_ms` have passed.

        If `part` names a value, the wait also ends when the session has it.

        `callback` is called once, perhaps before this method returns, but never after `leave`.
        """
        ending = EndWaiter(callback, part)
        on_read = partial(self._on_read, ending, wait_ms)
        self._gateway.session(target, on_read, is_stale=is_stale, timeout_ms=timeout_ms, part=part)
        return ending

    def _on_read(
        self, ending: EndWaiter, wait_ms: int, result: SessionView | Failure | None
    ) -> None:
        if ending.is_over:
            return
        if not isinstance(result, SessionView) or _is_awaited(result) or not wait_ms:
            self._answer(ending, result)
        elif self._is_stopped:
            # Answer with an error, so that the client waits at another node. After a normal answer,
            # it would repeat the request at this node.
            self._answer(ending, Stopping(was_sent=False, reason="wait at another node"))
        elif self._count >= ENDINGS_MAX:
            self._answer(ending, Overloaded(RETRY_AFTER_MS))
        else:
            ending.session_id = session_number(result.id) or 0
            ending.timer = self._loop.call_later(wait_ms / 1000, self._answer_now, ending)
            self._waiting.setdefault(ending.session_id, {})[ending] = None
            self._count += 1

    def _answer_now(self, ending: EndWaiter) -> None:
        """Answer with the outcome, or else with the current data of the session."""
        if ending.outcome is not UNSET:
            self._answer(ending, copy(ending.outcome))  # callers add fields to their view
        elif not ending.is_over:
            self._answer(ending, self._gateway.view(ending.session_id, ending.part))

    def _answer(self, ending: EndWaiter, result: SessionView | Failure | None) -> None:
        if not ending.is_over:
            self.leave(ending)
            ending.callback(ending, result)

    def leave(self, ending: EndWaiter) -> None:
        """Stop waiting; `callback` is not called."""
        ending.is_over = True
        if ending.timer is not None:
            ending.timer.cancel()
            ending.timer = None
            endings = self._waiting[ending.session_id]
            del endings[ending]
            if not endings:
                del self._waiting[ending.session_id]
            self._count -= 1

    def stop(self) -> None:
        """Answer all waiting requests with the current data of their sessions."""
        self._is_stopped = True
        self._answer_all()

    def _answer_all(self) -> None:
        endings = chain.from_iterable(self._waiting.values())
        self._gateway.turns.for_each(self._answer_now, endings)

    def _decide(self, session_id: int, kind: EventKind) -> None:
        """Give the waiters that an event concerns their outcome, and answer them."""
        gateway = self._gateway
        endings = [ending for ending in self._waiting[session_id] if ending.outcome is UNSET]
        if kind is EventKind.PUBLISHED:
            values = gateway.state.values(session_id)
            endings = [ending for ending in endings if ending.part and ending.part.value in values]

        # A session that finishes with `keep` 0 is gone at once, together with its result.
        # The events look the same if this batch has removed or replaced a kept result.
        is_lost = kind is EventKind.DONE and not gateway.session_id(session_id)
        outcomes = {
            part: ResultNotKept() if is_lost else gateway.view(session_id, part)
            for part in {ending.part for ending in endings}
        }
        for ending in endings:
            ending.outcome = outcomes[ending.part]
        gateway.turns.for_each(self._answer_now, endings)

    # Events of the node

    def on_applied(self, applied: Applied) -> None:
        waiting = self._waiting
        if waiting:
            for kind, session_id, _, _, _ in applied.raw_events:
                if session_id in waiting and kind in _AWAITED:
                    self._decide(session_id, kind)

    def on_installed(self) -> None:
        """Answer all requests: their sessions may have ended in events before the snapshot."""
        self._answer_all()


def _is_awaited(view: SessionView) -> bool:
    return view.phase in _ENDED or view.value is not UNSET
