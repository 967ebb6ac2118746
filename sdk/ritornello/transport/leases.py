"""Leases: when they expire, and the heartbeats that renew them.

The server also renews leases when the client answers a ping, but does not tell the client. So the
client sends its own heartbeats, a few per lease. An answer proves that the client held its sessions
when it sent the heartbeat. So from then on, each lease lasts at least its full length.

The answer also contains the cluster's clock. The client needs this clock to know when the lease of
a new session expires. So the client also sends heartbeats while it holds no sessions, at longer
intervals.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ritornello import limits
from ritornello.errors import RequestError, RitornelloError
from ritornello.transport.frames import Message
from ritornello.transport.requests import FOREVER, Held, Request

# The cluster's clock advances only with each batch of operations, so it may lag by this much.
_CLOCK_STEP_S = 0.2


@dataclass(eq=False, repr=False)
class Leases:
    """The leases of one consumer's sessions."""

    _held: Mapping[str, Held]
    _send_first: Callable[[Request], None]
    _now: Callable[[], float]
    _is_on: bool = False  # whether there is a connection
    _begun_s: float = 0.0  # when the connection began
    _heartbeat: Request | None = None  # the heartbeat that is not answered yet
    _next_s: float = FOREVER  # when the next heartbeat is due
    _unheard_since_s: float | None = None  # since when no heartbeat has succeeded
    # `asked_s` and `clock_ms`: when the client asked for the cluster's clock, and the answer.
    # At any later time `t`, the cluster's clock is at most `clock_ms + (t - asked_s)`. From
    # this limit, `ends_s` computes the earliest time at which a lease can expire.
    _clock: tuple[float, int] | None = None

    def begin(self) -> None:
        """Start with a new connection."""
        self._is_on = True
        self._begun_s = self._now()
        self._next_s = self._begun_s
        self._clock = None

    def end(self) -> None:
        """Stop, because the connection is closed."""
        self._is_on = False
        self._heartbeat = None
        self._unheard_since_s = None

    def holds(self, held: Held) -> None:
        """Plan the next heartbeat for a new session."""
        now_s = self._now()
        # The first heartbeat is sent at once, to read the cluster's clock.
        next_s = now_s if self._clock is None else now_s + _period_s(held.lease_s)
        self._next_s = min(self._next_s, next_s)

    def ends_s(self, held: Held, deadline_ms: int | None) -> float:
        """The earliest time at which the lease of a new session can expire."""
        # The session came over this connection, so its lease began after the connection was opened.
        earliest_s = self._begun_s + held.lease_s
        if self._clock is None or deadline_ms is None:
            return earliest_s
        asked_s, clock_ms = self._clock
        ends_s = asked_s + (deadline_ms - clock_ms) / 1000 - _CLOCK_STEP_S
        return min(max(earliest_s, ends_s), held.since_s + held.lease_s)

    def beat(self) -> float:
        """Send a heartbeat if it is due. Returns when the next heartbeat is due."""
        if not self._is_on:
            return FOREVER
        now_s = self._now()
        if self._heartbeat is None and now_s >= self._next_s:
            self._heartbeat = Request({"op": "heartbeat"}, done=self._on_answer, is_own=True)
            if self._unheard_since_s is None:
                self._unheard_since_s = now_s
            self._send_first(self._heartbeat)
        return FOREVER if self._heartbeat is not None else self._next_s

    @property
    def is_answered(self) -> bool:
        """Whether the cluster has answered the last heartbeat of this connection."""
        return self._is_on and self._unheard_since_s is None and self._next_s > self._begun_s

    def is_unheard(self) -> bool:
        """True if the client should leave the node, because no lease was renewed in time."""
        if self._unheard_since_s is None or not self._held:
            return False
        lease_s = min(held.lease_s for held in self._held.values())
        return self._now() - self._unheard_since_s > lease_s * limits.UNHEARD_PER_LEASE

    def _on_answer(self, answer: Message | RitornelloError) -> None:
        heartbeat, self._heartbeat = self._heartbeat, None
        if heartbeat is None:
            return

        if not isinstance(answer, Message):
            # If the token does not allow heartbeats, the client cannot hold sessions, so it needs
            # no clock.
            is_refused = isinstance(answer, RequestError) and not answer.retryable
            pause_s = limits.HEARTBEAT_MIN_S if self._held else limits.HEARTBEAT_IDLE_S
            self._next_s = FOREVER if is_refused and not self._held else self._now() + pause_s
            return

        sent_s = heartbeat.sent_s
        self._unheard_since_s = None
        if answer.now_ms is not None:
            self._clock = sent_s, answer.now_ms

        # The heartbeat has renewed only the sessions that this connection held when it was sent.
        period_s = limits.HEARTBEAT_IDLE_S
        for held in self._held.values():
            period_s = min(period_s, _period_s(held.lease_s))
            if held.is_resumed and held.presumed_loss is None and held.since_s <= sent_s:
                held.lasts_until(sent_s + held.lease_s)
        self._next_s = self._now() + period_s


def _period_s(lease_s: float) -> float:
    return max(lease_s / limits.HEARTBEATS_PER_LEASE, limits.HEARTBEAT_MIN_S)
