"""Requests that wait for sessions to become due (long polls and pushes).

Waiting costs nothing: a waiter stands in the queue of each of its themes until a batch reports that
the theme may have sessions to hand out. Then the oldest waiters send one Acquire each, until these
ask for as many sessions as there are. Waiters on other nodes may be faster, so the answer can be
empty. After an empty answer, or if there is no leader, the waiter goes back to the front of the
queue.

If a new session is on its way to the log, the Acquire follows at once, so that both are committed
together. The same holds for a message that wakes a session. If such an early Acquire gets nothing,
perhaps because the session is not due yet, the next one for this theme is sent a second later at
the earliest.

A waiter can have more themes than one Acquire may name. Its Acquire then names those with ready
sessions whose turn is next.

The node always waits for the answer of an Acquire, even if the caller has given up, because the
answer may contain sessions that must then be stored again.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from ritornello_api.functions.hand_backs import HandBacks
from ritornello_api.node.gateway import Gateway
from ritornello_api.operators.consumer_operator import is_unknown
from ritornello_api.schemas import conversions, requests
from ritornello_api.schemas.responses import SessionView
from ritornello_cluster.double_queue import Waiting
from ritornello_cluster.failures import NoLeader
from ritornello_state import Applied, Failure, Phase, encode, targets_of_send, themes_of_new
from ritornello_state.errors import LimitExceeded, Overloaded
from ritornello_state.limits import HOUR_MS
from ritornello_state.operations import Acquire, AcquireSession, Target

_CHECK_S: Final = 1.0  # interval of the check for due sessions that no batch has reported
# An early Acquire is sent before the session that it expects is committed. If it finds nothing, its
# theme gets no more early Acquires for this time.
_EARLY_PAUSE_S: Final = 1.0
_CHECKED_THEMES = 4096  # themes that are checked in one turn of the loop
PLACES_MAX = 262_144  # places in the queues of all themes; a waiter takes one for each theme
CONSUMER_PLACES_MAX = PLACES_MAX // 8  # places of one consumer, to leave room for others
_ASKING_MAX: Final = 512  # Acquires in flight for one theme; their results send the next ones
_RETRY_AFTER_MS: Final = 1000

ResultCallback = Callable[["Waiter", list[SessionView] | Failure], object]


class Waiter:
    """A request that waits for sessions."""

    __slots__ = (
        "asks",
        "callback",
        "consumer",
        "count",
        "is_late",
        "is_leaving",
        "is_over",
        "submitted",
        "themes",
        "timer",
        "with_messages",
    )

    # This class is not a dataclass, because mypyc would not compile a generated `__init__`.
    def __init__(
        self, themes: tuple[int, ...], count: int, consumer: bytes | None, callback: ResultCallback
    ) -> None:
        self.themes = themes
        self.count = count
        self.consumer = consumer
        self.callback = callback
        self.with_messages = True  # whether the response has a place for messages
        self.asks = False  # whether an Acquire for this waiter is in flight
        self.submitted: Waiting | None = None  # that Acquire, if `Waiters.enlarge` may change it
        self.is_leaving = False  # the caller has given up, but the Acquire is still in flight
        # Whether the caller timed out while the Acquire was in flight: see `Waiters.limit`.
        self.is_late = False
        self.is_over = False
        self.timer: asyncio.TimerHandle | None = None

    def answer(self, result: list[SessionView] | Failure) -> None:
        """Give the result to the caller."""
        self.is_over = True
        self.stop_timer()
        self.callback(self, result)

    def stop_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()

    def give_up(self) -> None:
        """Answer with an empty list, although the Acquire is still in flight."""
        self.is_late = True
        self.callback(self, [])


@dataclass(eq=False, slots=True)
class _ThemeQueue:
    """The waiters of one theme."""

    idle: OrderedDict[Waiter, None]  # waiters without an Acquire in flight
    asking: int = 0  # number of Acquires in flight
    asked: int = 0  # number of sessions that the Acquires in flight ask for
    early_from_s: float = 0.0  # no early Acquires before this time


class Waiters:
    """All waiters of a node."""

    def __init__(self, gateway: Gateway, loop: asyncio.AbstractEventLoop) -> None:
        self._gateway = gateway
        self._loop = loop
        self._queues: dict[int, _ThemeQueue] = {}  # by theme; removed when the last waiter leaves
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False
        self.hand_backs = HandBacks(gateway)

        self._expected: dict[int, int] = {}  # new sessions in this turn of the loop, by theme
        self._waiters: dict[Waiter, None] = {}
        self._places = 0  # number of places that waiters take in all queues
        self._places_of: dict[bytes, int] = {}  # by consumer; entries that reach 0 are removed

        self.acquires = 0  # number of Acquires sent to the cluster since the start
        self.empty_answers = 0  # number of these Acquires that found no session
        gateway.work_watchers.append(self)

    def __len__(self) -> int:
        return len(self._waiters)

    @property
    def count_max(self) -> int:
        """The most sessions that one request may ask for."""
        return self._gateway.state.limits.acquire_count

    def has_open_offer(self, theme: int) -> bool:
        """Whether a handed-back run of this theme goes to another worker without any delay."""
        if theme not in self.hand_backs.offers:
            return False
        # An offer is withdrawn when its Acquire is sent, so that Acquire may still be in flight.
        queue = self._queues.get(theme)
        return (queue is not None and queue.asked > 0) or self.hand_backs.has_open_offer(theme)

    def ask(
        self,
        themes: Iterable[int],
        count: int,
        consumer: bytes | None,
        callback: ResultCallback,
        *,
        with_messages: bool = True,
    ) -> Waiter:
        """Wait for sessions. `callback` is called once with the sessions, or with a failure.

        If the node is stopping, `callback` gets an empty list. `callback` may be called before this
        method returns. `leave` gives up the wait, and says whether `callback` will still be called.
        `limit` sets a timeout for the wait.
        """
        waiter = Waiter(tuple(dict.fromkeys(themes)), count, consumer, callback)
        waiter.with_messages = with_messages
        failure = self._limit_failure(waiter)
        if failure is not None or self._is_stopped:
            waiter.answer(failure or [])
            return waiter

        # While any request waits, watch the log for sessions that other nodes create or wake. An
        # Acquire can then be sent before these sessions are committed.
        if not self._waiters:
            self._gateway.watch_log(self._on_logged)
        self._waiters[waiter] = None
        self._take_places(waiter, 1)
        for theme in waiter.themes:
            queue = self._queues.get(theme)
            if queue is None:
                queue = _ThemeQueue(OrderedDict())
                self._queues[theme] = queue
            queue.idle[waiter] = None

        for theme in waiter.themes:
            self._serve(theme)
        if self._timer is None:
            self._timer = self._loop.call_later(_CHECK_S, self._check_all)
        return waiter

    def expect_request(self, request: requests.Request, target: Target | None = None) -> None:
        """Look for waiters for the sessions that a valid request is about to create or wake.

        Call this before the request is submitted, in the same turn of the loop. Then the Acquires
        can travel in its batch. `target` is for a request that does not name its session.
        """
        if not self._queues:
            return
        if isinstance(request, requests.New):
            delay = request.repeat_after
            if delay is not None and not (delay and conversions.seconds_to_ms(delay)):
                self._expect(request.theme)
        elif isinstance(request, requests.Send):
            targets = [request.target if target is None else target]
            for theme in self._themes_to_wake(targets, may_start=request.start is not None):
                self._expect(theme)
        elif isinstance(request, requests.Txn):
            for operation in request.operations:
                self.expect_request(operation)

    def _expect(self, theme: int) -> None:
        if theme in self._queues:
            if not self._expected:
                self._loop.call_soon(self._serve_expected)
            self._expected[theme] = self._expected.get(theme, 0) + 1

    def _themes_to_wake(self, targets: Iterable[Target], *, may_start: bool) -> list[int]:
        """The themes of the sessions that a message would create, or make due."""
        themes = []
        for target in dict.fromkeys(targets):
            session = self._gateway.outline(target)
            if session is None or session.phase is Phase.DONE:
                if may_start and not isinstance(target, int):
                    themes.append(target[0])
            elif session.phase is Phase.WAITING:
                # If a worker still has the run in memory, leave the run to that worker's node.
                stay = self._gateway.stays.of(session.session_id)
                if stay is None or self.prefer(session.theme, stay.consumer):
                    themes.append(session.theme)
        return themes

    def prefer(self, theme: int, consumer: bytes) -> bool:
        """Let a consumer ask first for the next session. Returns False if it does not wait here."""
        queue = self._queues.get(theme)
        if queue is None or consumer not in self._places_of:
            return False
        for waiter in queue.idle:
            if waiter.consumer == consumer:
                self._queues[theme].idle.move_to_end(waiter, last=False)
                return True
        return False

    def _serve_expected(self) -> None:
        expected, self._expected = self._expected, {}
        for theme, count in expected.items():
            self._serve(theme, count)

    def _on_logged(self, batch: bytes) -> None:
        """Look for waiters for the sessions that a batch of another node creates or wakes."""
        # The batch is not decoded. A message without an open session probably has `start`.
        woken = self._themes_to_wake(targets_of_send(batch), may_start=True)
        if themes := themes_of_new(batch) + woken:
            for theme, count in Counter(themes).items():
                self._serve(theme, count)

    def _limit_failure(self, waiter: Waiter) -> Failure | None:
        """The failure if the waiter exceeds a limit of the cluster or of this node, else None."""
        if waiter.count > self.count_max:
            return LimitExceeded("acquire_count", waiter.count, self.count_max)
        places = len(waiter.themes)
        consumer_places = 0 if waiter.consumer is None else self._places_of.get(waiter.consumer, 0)
        if self._places + places > PLACES_MAX or consumer_places + places > CONSUMER_PLACES_MAX:
            return Overloaded(_RETRY_AFTER_MS)
        return None

    def _take_places(self, waiter: Waiter, sign: int) -> None:
        """Count the places that a waiter takes (`sign` 1) or leaves (`sign` -1)."""
        places = sign * len(waiter.themes)
        self._places += places
        if waiter.consumer is not None:
            consumer_places = self._places_of.pop(waiter.consumer, 0) + places
            if consumer_places:
                self._places_of[waiter.consumer] = consumer_places

    def limit(self, waiter: Waiter, wait_ms: int, timeout_ms: int) -> None:
        """Answer with an empty list after `wait_ms`, unless an Acquire is in flight then.

        If so, wait up to `timeout_ms` longer for its result. After that, `callback` is called
        twice, and `is_late` is set: first with an empty list, later with the result. Its sessions
        must then be stored again.
        """
        if not waiter.is_over:
            waiter.timer = self._loop.call_later(
                wait_ms / 1000, self._on_wait_over, waiter, timeout_ms
            )

    def _on_wait_over(self, waiter: Waiter, timeout_ms: int) -> None:
        if self.leave(waiter):
            waiter.answer([])
        else:
            waiter.timer = self._loop.call_later(timeout_ms / 1000, waiter.give_up)

    def leave(self, waiter: Waiter) -> bool:
        """Stop waiting. Returns False if `callback` will still get the answer of an Acquire."""
        waiter.stop_timer()
        if waiter.is_over:
            return True
        if waiter.asks:
            waiter.is_leaving = True
            return False
        self._forget(waiter)
        return True

    def stop(self) -> None:
        """Answer idle waiters, and all later requests, with an empty list."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        for waiter in list(self._waiters):
            if self.leave(waiter):
                waiter.answer([])

    def _forget(self, waiter: Waiter) -> None:
        waiter.is_over = True
        del self._waiters[waiter]
        if not self._waiters:
            self._gateway.watch_log(None)
        self._take_places(waiter, -1)
        for theme in waiter.themes:
            queue = self._queues[theme]
            del queue.idle[waiter]
            if not queue.idle and not queue.asked:
                del self._queues[theme]

    def _acquire(
        self,
        waiter: Waiter,
        cause: int,
        early_queue: _ThemeQueue | None,
        offer: tuple[int, int] | None = None,
    ) -> None:
        """Send an Acquire for a waiter, because the theme `cause` has sessions or expects one.

        `early_queue` is that theme's queue if the session is only expected. `offer` has the id and
        the revision of a run that a worker has handed back; then only this run is acquired.
        """
        waiter.asks = True
        self.acquires += 1
        for theme in waiter.themes:
            queue = self._queues[theme]
            del queue.idle[waiter]
            queue.asking += 1
            queue.asked += waiter.count

        # If one Acquire cannot name all themes, it names the ready ones whose turn is next.
        themes = waiter.themes
        themes_max = self._gateway.state.limits.acquire_themes
        is_complete = len(themes) <= themes_max
        if not is_complete:
            themes = (*self._gateway.ready_by_turn(themes), cause)[:themes_max]
        encoded = encode(Acquire(themes, waiter.count, waiter.consumer))
        if offer is not None:
            encoded = encode(AcquireSession(offer[0], waiter.consumer, offer[1]))
        if not waiter.with_messages:
            encoded = self._gateway.without_messages(encoded)

        def on_result(acquired: list[SessionView] | Failure) -> None:
            if offer is not None and isinstance(acquired, Failure) and not is_unknown(acquired):
                acquired = []  # another node was quicker

            # The waiter goes back to the front of its queues.
            waiter.asks = False
            waiter.submitted = None
            if not acquired:
                self.empty_answers += 1
            for theme in waiter.themes:
                queue = self._queues[theme]
                queue.idle[waiter] = None
                queue.idle.move_to_end(waiter, last=False)
                queue.asking -= 1
                queue.asked -= waiter.count

            if early_queue is not None and not acquired:
                early_queue.early_from_s = self._loop.time() + _EARLY_PAUSE_S
            if isinstance(acquired, NoLeader):
                acquired = []  # Keep waiting, as after an empty answer.
            elif not acquired and not waiter.is_leaving and len(themes) < len(waiter.themes):
                # The themes that the Acquire left out may have ready sessions by now.
                self._check(list(set(waiter.themes).difference(themes)))

            if acquired or waiter.is_leaving:
                self._forget(waiter)
                waiter.answer(acquired)
                if not isinstance(acquired, Failure):
                    # The Acquire may have left ready sessions in some of its themes. Serve other
                    # waiters with them.
                    for theme in waiter.themes:
                        self._serve(theme)
            elif cause in self.hand_backs.offers:
                self._loop.call_soon(self._take_offers, cause)

        weight = self._gateway.acquire_weight(themes, waiter.count)
        submitted = self._gateway.acquire(encoded, on_result, timeout_ms=HOUR_MS, weight=weight)
        if waiter.asks and offer is None and waiter.with_messages and is_complete:
            waiter.submitted = submitted

    def enlarge(self, waiter: Waiter, count: int) -> bool:
        """Let a waiter's Acquire ask for `count` sessions, if it is unsent and more are ready.

        The Acquire then follows all operations so far, as a new one would. So it finds the sessions
        that the caller's verdicts make due.
        """
        if waiter.submitted is None or not any(
            self._gateway.ready_count(theme) > self._queues[theme].asked for theme in waiter.themes
        ):
            return False
        encoded = encode(Acquire(waiter.themes, count, waiter.consumer))
        if not self._gateway.amend(waiter.submitted, encoded):
            return False

        for theme in waiter.themes:
            self._queues[theme].asked += count - waiter.count
        waiter.count = count
        return True

    def _take_offers(self, theme: int) -> None:
        """Acquire each run that a worker has handed back, if it is offered to an idle waiter."""
        queue = self._queues.get(theme)
        if queue is None or theme not in self.hand_backs.offers:
            return
        for waiter in [*queue.idle]:
            if waiter.asks or waiter.is_over:
                continue
            offer = self.hand_backs.take(theme, waiter.consumer or b"")
            if offer:
                self._acquire(waiter, theme, None, offer)

    def _serve(self, theme: int, expected: int = 0) -> None:
        """Send Acquires for the theme's ready sessions that no Acquire in flight asks for.

        `expected` sessions will be ready when the Acquires are applied.
        """
        queue = self._queues.get(theme)
        if queue is None or not queue.idle:
            return
        self._take_offers(theme)

        # If no ready session is left, ask early for the expected ones, so that the sessions and the
        # Acquires are committed together.
        unclaimed_count = self._gateway.ready_count(theme) - queue.asked
        early_queue = None
        if unclaimed_count <= 0 and expected and self._loop.time() >= queue.early_from_s:
            unclaimed_count += expected
            early_queue = queue
        if unclaimed_count <= 0:
            return

        # Choose the oldest waiters before sending, because `_acquire` changes `idle`.
        chosen: list[Waiter] = []
        for waiter in queue.idle:
            if unclaimed_count <= 0 or queue.asking + len(chosen) >= _ASKING_MAX:
                break
            unclaimed_count -= waiter.count
            chosen.append(waiter)

        for waiter in chosen:
            if not waiter.asks and not waiter.is_over:
                self._acquire(waiter, theme, early_queue)

    def _check_all(self) -> None:
        """Check all themes for due sessions that no batch has reported."""
        self._timer = None
        if self._queues:
            self._timer = self._loop.call_later(_CHECK_S, self._check_all)
            self._check(list(self._queues))

    def _check(self, themes: Sequence[int], start: int = 0) -> None:
        end = start + _CHECKED_THEMES
        for theme in themes[start:end]:
            self._serve(theme)
        if end < len(themes) and not self._is_stopped:
            self._loop.call_soon(self._check, themes, end)

    # Events of the node

    def on_applied(self, applied: Applied) -> None:
        if self.hand_backs.workers:
            self._check([*self.hand_backs.note(applied)])
        if self._queues:
            for theme in applied.awake:
                self._serve(theme)

    def on_installed(self) -> None:
        self._check(list(self._queues))
