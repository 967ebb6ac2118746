"""Pushes sessions to a consumer that has given credit for them."""

import asyncio
from collections.abc import Callable

from msgspec import UNSET, UnsetType

from ritornello_api.node.gateway import Gateway
from ritornello_api.operators.long_poll import Waiter, Waiters
from ritornello_api.schemas.responses import SessionView
from ritornello_state import Failure

CREDIT_MAX = 16_384
AT_ONCE = 1024  # maximum number of sessions for one Acquire
# Maximum number of Acquires in flight. A batch usually has only one of them, and may be in the
# intake, sent, or committed but not yet applied.
_IN_FLIGHT_MAX = 4
_RETRY_S = 0.5  # delay after a failure, or while there is no room

Pushed = Callable[[list[SessionView]], None]


def no_prefetch(gateway: Gateway, themes: tuple[int, ...]) -> str | UnsetType:
    """The setting of these themes, if any, because of which no session should wait in a worker.

    A waiting session counts as delivered: a crash would use up its only attempt, and meanwhile it
    makes no progress, and counts against `max_active`.
    """
    state = gateway.state
    setting: str | UnsetType = UNSET
    for theme_id in themes:
        theme = state.theme(theme_id)
        if theme is None:
            continue  # The default policy allows prefetch.

        policy = theme.policy
        if policy.max_attempts == 1:
            return "max_attempts"
        if policy.progress_ms:
            setting = "progress_ms"
        elif policy.max_active and setting is UNSET:
            setting = "max_active"
    return setting


class Pusher:
    """Acquires sessions while there is credit.

    If an Acquire is in flight when more credit arrives, another one follows it at once. So it
    travels in the same batch as the verdicts that came with the credit. Until that batch is sent,
    further credit enlarges its Acquire, which costs less than one Acquire for each free slot.
    """

    def __init__(
        self,
        waiters: Waiters,
        consumer: bytes,
        loop: asyncio.AbstractEventLoop,
        *,
        pushed: Pushed,
        failed: Callable[[Failure], None],
        has_room: Callable[[], bool],
    ) -> None:
        """`failed` is called if an Acquire fails. The Acquire may still have handed out sessions.

        `has_room` returns whether the client reads its messages. While it does not, no sessions are
        pushed.
        """
        self._waiters = waiters
        self._consumer = consumer
        self._loop = loop
        self._pushed = pushed
        self._failed = failed
        self._has_room = has_room
        self._waiting: list[Waiter] = []
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False
        self.themes: tuple[int, ...] = ()
        self.credit = 0

    @property
    def is_asking(self) -> bool:
        """Whether an Acquire is in flight."""
        return any(waiter.asks for waiter in self._waiting)

    def add_credit(self, themes: tuple[int, ...], count: int) -> None:
        """Add credit for these themes. Credit for other themes is dropped."""
        if themes != self.themes:
            self.drop_credit()
            self.themes = themes
        if themes:
            self.credit = min(self.credit + count, CREDIT_MAX)
            self.push()

    def drop_credit(self) -> None:
        """Drop the credit. Sessions of an Acquire in flight are still pushed."""
        self.credit = 0
        self.themes = ()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            self._waiters.leave(waiter)

    def stop(self) -> None:
        """Drop the credit, and ignore any new credit."""
        self._is_stopped = True
        self.drop_credit()

    def push(self) -> None:
        """Ask for sessions if there is room, and credit that no other Acquire may use up."""
        waiting = self._waiting
        credit = self.credit - sum(waiter.count for waiter in waiting)
        if credit <= 0 or self._is_stopped or self._timer:
            return

        count_max = min(AT_ONCE, self._waiters.count_max)
        for waiter in waiting:
            # If a waiter has no Acquire in flight, its next Acquire can use the new credit too.
            if not waiter.asks:
                if self._has_room():
                    waiter.count = min(waiter.count + credit, count_max)
                return

        if not self._has_room():
            self._retry_later()
            return
        if waiting:
            count = waiting[-1].count + credit
            if count <= count_max and self._waiters.enlarge(waiting[-1], count):
                return
        if len(waiting) == _IN_FLIGHT_MAX:
            return

        waiter = self._waiters.ask(
            self.themes, min(credit, count_max), self._consumer, self._on_result
        )
        if not waiter.is_over:
            self._waiting.append(waiter)

    def _retry_later(self) -> None:
        self._timer = self._loop.call_later(_RETRY_S, self._retry)

    def _retry(self) -> None:
        self._timer = None
        self.push()

    def _on_result(self, waiter: Waiter, result: list[SessionView] | Failure) -> None:
        is_current = not waiter.is_leaving  # otherwise its credit was dropped meanwhile
        if waiter in self._waiting:
            self._waiting.remove(waiter)

        if not isinstance(result, Failure):
            if is_current:
                self.credit = max(self.credit - len(result), 0)
            self._pushed(result)
        else:
            self._failed(result)

        if not is_current or not self.credit or self._is_stopped:
            return
        if result and not isinstance(result, Failure):
            self.push()
        elif self._timer is None:
            self._retry_later()
