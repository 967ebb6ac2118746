"""Decides which worker gets a run that another worker has handed back.

`Acquire` cannot skip a run, and workers of the leader get most runs. So each node *offers* the run
to those of its workers that may fit: they declare its schedule, or have not *declined* it. The
first one with room gets it, before any other run. Nothing here is stored, and anything may get
lost: the run is due again within seconds, and is then either continued or handed back again.

A run whose last attempt has timed out is offered too. Only a worker can park it, and in a long
queue it would look as if it had another attempt.
"""

from collections import defaultdict
from contextlib import suppress

from msgspec import DecodeError, Struct, msgpack

from ritornello_api.functions.declarations import without_schema
from ritornello_api.node.gateway import Gateway
from ritornello_api.node.readonly import Session
from ritornello_api.node.views import is_group_free
from ritornello_api.schemas.requests import Decline
from ritornello_runs.failures import PAUSES, is_timeout
from ritornello_runs.records import HANDED_BACK
from ritornello_state import Applied, Cause, EventKind, Phase
from ritornello_state.ended import Ended
from ritornello_state.operations import CAUSE_NAMES
from ritornello_state.records import SCHEDULE_KEY

# All declines are forgotten at this interval, so every worker can get offers again.
_REMEMBER_MS = 600_000
# After a worker has declined a run that others may fit, it gets no offers for this long. Otherwise
# many workers with old code would take the offers before a single new worker could.
_REST_MS = 1_000


class _Declined(Struct):
    """What nodes relay of a `Decline`."""

    theme: int
    # The run's id, and the time of its last pause: after a restart, other workers may fit.
    run: tuple[int, int]
    revision: int  # the run's revision after the hand-back
    worker_id: bytes
    unknown: str


class HandBacks:
    """The offers of a node."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self.workers: dict[bytes, bytes] = {}  # the ids of workers, by consumer
        # The ids and revisions of runs, by theme and consumer
        self.offers: dict[int, dict[bytes, dict[int, int]]] = {}
        self._declined: dict[tuple[object, ...], set[bytes]] = defaultdict(set)  # ids of workers
        self._rests: dict[bytes | None, int] = {}  # when each worker gets offers again
        self._period = 0
        gateway.relay_watchers.append(self._on_relayed)

    def decline(self, session: Session, worker_id: bytes, request: Decline) -> int:
        """Tell all nodes that a worker declines a run. Returns how many workers may still fit."""
        # Declines count until the run's next pause. New records must not reset them: a function
        # that adds a record in each replay would be handed back for ever, and never fail.
        pauses_ms = (
            entry.last_ms for entry in session.history if CAUSE_NAMES[entry.cause] in PAUSES
        )
        theme = session.theme.theme_id
        run = (session.session_id, max(pauses_ms, default=0))
        declined = _Declined(theme, run, session.revision + 1, worker_id, request.unknown)
        self._gateway.relay(msgpack.encode(declined))
        return self._note(declined)

    def _on_relayed(self, data: bytes) -> None:
        with suppress(DecodeError):  # the message is for another watcher, such as live output
            self._note(msgpack.decode(data, type=_Declined))

    def _note(self, declined: _Declined) -> int:
        """Remember a decline, and offer the run to the other workers. Returns their number."""
        period = self._gateway.now_ms // _REMEMBER_MS  # the same on all nodes
        if period != self._period:
            self._period = period
            self._declined = defaultdict(set)
            self.offers = {}
            self._rests = {}

        unfit = self._declined[declined.run]
        # A worker that only lacks a patch can continue the run if no worker has the patch. Remember
        # the missing patch for the whole theme, so that other runs with this patch need not go to
        # all workers again.
        keys: list[tuple[object, ...]] = [declined.run]
        if declined.unknown:
            keys = [(*declined.run, "unknown"), (declined.theme, declined.unknown)]
        for key in keys:
            self._declined[key].add(declined.worker_id)
            unfit = unfit | self._declined[key]

        others = self._gateway.workers_of(declined.theme).keys() - unfit
        self._rests[declined.worker_id] = self._gateway.time_ms + _REST_MS * bool(others)
        self._offer(declined.theme, declined.run[0], declined.revision, others)
        return len(others)

    def _offer(self, theme: int, session_id: int, revision: int, to: set[bytes]) -> None:
        for consumer in [name for name, worker_id in self.workers.items() if worker_id in to]:
            self.offers.setdefault(theme, {}).setdefault(consumer, {})[session_id] = revision

    def note(self, applied: Applied) -> set[int]:
        """Offer handed-back schedules, and runs that must be parked.

        Returns the themes in which an offer may have come true.
        """
        for move in applied.runs:
            if not isinstance(move, Ended) and move[3] == Cause.FAILED:
                self._offer_if_spent(move[0], move[1])

        # Offer a handed-back scheduled run to the workers that have declared a schedule.
        for kind, session_id, theme, key, revision in applied.raw_events:
            is_schedule = key == SCHEDULE_KEY and kind == EventKind.STORED
            session = self._gateway.schedule(theme) if is_schedule else None
            if session is not None and session.last_reason == HANDED_BACK:
                bodies = self._gateway.workers_of(theme)
                fitting = {
                    worker_id for worker_id, body in bodies.items() if without_schema(body).schedule
                }
                self._offer(theme, session_id, revision, fitting)
        return self.offers.keys() & {event[2] for event in applied.raw_events}

    def _offer_if_spent(self, session_id: int, theme: int) -> None:
        """Offer a run whose last attempt has timed out, so that a worker parks it.

        Such a run is ready at once. After earlier timeouts, it waits for the theme's retry delay.
        """
        run = self._gateway.open_session(session_id)
        if run is None or run.phase is not Phase.READY or not run.theme.policy.repeat_ms:
            return
        if is_timeout(run.last_reason):
            self._offer(theme, session_id, run.revision, {*self._gateway.workers_of(theme)})

    def take(self, theme: int, consumer: bytes) -> tuple[int, int] | None:
        """Remove an offer that a consumer can take now. Returns the run's id and revision."""
        offer = self._find_open_offer(theme, consumer)
        if offer is not None:
            self._withdraw(theme, offer[0])
        return offer

    def has_open_offer(self, theme: int) -> bool:
        """Whether a live worker gets a run of this theme as soon as it asks for work."""
        # A worker that has stopped asks no more, even if its connection stays.
        live = self._gateway.workers_of(theme)
        consumers = [name for name in self.offers[theme] if self.workers.get(name) in live]
        return any(self._find_open_offer(theme, consumer) for consumer in consumers)

    def _find_open_offer(self, theme: int, consumer: bytes) -> tuple[int, int] | None:
        """Find an offer that a consumer can take now, and withdraw outdated ones on the way."""
        if self._rests.get(self.workers.get(consumer), 0) > self._gateway.time_ms:
            return None

        for session_id, revision in [*self.offers[theme].get(consumer, {}).items()]:
            session = self._gateway.open_session(session_id)
            if session is not None and (
                session.theme.paused or session.theme.overflows or not session.theme.has_room
            ):
                break
            # If the session's revision is lower than the offer's, this node has not applied the
            # hand-back yet. Such an offer stays for later.
            if session is None or session.revision > revision:
                self._withdraw(theme, session_id)
            elif session.revision == revision and is_group_free(session):
                return session_id, revision
        return None

    def _withdraw(self, theme: int, session_id: int) -> None:
        for consumer_offers in self.offers[theme].values():
            consumer_offers.pop(session_id, None)
