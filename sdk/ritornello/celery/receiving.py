"""Queues, as a worker sees them: prefetch is credit, and an acknowledgement is a verdict."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import takewhile

from kombu.exceptions import OperationalError

from ritornello import fields as build
from ritornello.celery.broker import Broker
from ritornello.celery.errors import ConnectionLost
from ritornello.celery.inbox import Inbox
from ritornello.common.log import Log
from ritornello.errors import ClientClosed, LeaseLost, RitornelloError
from ritornello.models import SessionView, ThemeView
from ritornello.runs.lines import one_line
from ritornello.sessions import rest_calls
from ritornello.sessions.bridge import run
from ritornello.sessions.calls import Calls
from ritornello.transport.core import Core
from ritornello.transport.frames import Message
from ritornello.transport.kept_out import has_lost_worker
from ritornello.transport.requests import FOREVER, Held, Request
from ritornello.workers import poison_isolation

_log = Log("ritornello.celery")

_DEFAULTS = {
    "max_attempts": 10,
    "backoff": "exponential",
    "repeat_ms": 1000,
    "repeat_cap_ms": 60_000,
    "jitter_permille": 1000,
}
_PREFETCH_MAX = 1024  # the prefetch of a consumer that sets no limit
_HAND_OVER_S = 30.0  # a task comes back if its process has not removed it in this time


@dataclass(eq=False)
class Delivery:
    """A session that a consumer holds. Verdicts do not wait, and are repeated until answered."""

    core: Core
    held: Held
    view: SessionView
    # Whether the task's process removes the session: see `duplicate_check`
    is_handed_over: bool = False
    is_in_group: bool = False  # whether the task belongs to a Celery group

    @property
    def tag(self) -> str:
        return f"{self.held.id}.{self.held.epoch}"

    @property
    def name(self) -> str:
        return one_line(f"{self.view.group or 'message'}[{self.view.key or self.view.id}]")

    def count(self, *causes: str) -> int:
        """How many attempts have ended for these causes, since the session was last parked."""
        recent = takewhile(lambda entry: entry.cause != "parked", reversed(self.view.history))
        return sum(entry.times for entry in recent if entry.cause in causes)

    def acknowledge(self) -> None:
        if not self.is_handed_over:
            self._remove()
        elif not self.held.is_gone:
            self.core.post(lambda held: held.consumer.bound(held, FOREVER, _HAND_OVER_S), self.held)

    def requeue(self) -> None:
        after = None if self.count("failed") else 0
        self._end(build.store({"op": "store"}, after, "failed", "the worker has requeued it"))

    def park(self, reason: str) -> None:
        _log.warning("%s is parked: %s", self.name, reason, extra={"code": "celery_task_parked"})
        self._end({"op": "park", "reason": reason})

    def drop(self, reason: str) -> None:
        _log.warning("%s is dropped: %s", self.name, reason, extra={"code": "celery_task_dropped"})
        self._remove()

    def give_back(self, after: build.Seconds | None = 0, reason: str = "") -> None:
        self._end(build.store({"op": "store"}, after, "shutdown", reason))

    def _remove(self) -> None:
        fields: build.Fields = {"op": "remove"}
        if self.held.has_mail:  # the mark of a later revocation would be parked
            fields["handled"] = self.held.next_message
        self._end(fields)

    def _end(self, verdict: build.Fields) -> None:
        held = self.held
        request = Request(
            {**verdict, "id": held.id, "epoch": held.epoch},
            done=self._on_answer,
            held=(held,),
            is_verdict=True,
            lends_slot=True,
            is_unconditional=True,
        )
        self.core.post_if_open(held.consumer.ask, request)

    def _on_answer(self, answer: Message | RitornelloError) -> None:
        self.held.consumer.free_slot(self.held)
        if isinstance(answer, RitornelloError):
            _log.warning(
                "%s may be delivered again: %s",
                self.name,
                answer,
                extra={"code": "celery_ack_failed"},
            )
        elif answer.parked:
            _log.error(
                "%s is parked: it has reached its queue's max_attempts",
                self.name,
                extra={"code": "celery_task_parked"},
            )


def take(broker: Broker, queue: str) -> Delivery | None:
    """Take one ready message, without a consumer."""
    core = broker.client._core
    request = Calls(core.options).acquire(broker.queue_theme(queue), 1, 0, None)
    run(broker.client._bridge.ask(request))
    return next((Delivery(core, held, view) for held, view in request.given if view), None)


class Receiver:
    """The connection over which the cluster pushes the sessions of a channel's queues."""

    def __init__(
        self, broker: Broker, inbox: Inbox, deliver: Callable[[str, Delivery], bool]
    ) -> None:
        self._broker = broker
        self._inbox = inbox
        self._deliver = deliver
        self._core = broker.client._core
        self._queues: dict[int, str] = {}  # by theme; cancelled queues stay
        self._is_over = False
        self._intake = self._core.intake(self._on_arrival, self._on_refusal, confirms=False)

    def subscribe(self, queues: list[str], prefetch: int) -> None:
        themes = {build.theme_of(self._broker.queue_theme(queue)): queue for queue in queues}
        for theme in themes.keys() - self._queues.keys():
            defaults = rest_calls.of_theme("PUT", theme, "/defaults", _DEFAULTS)
            self._core.rest(defaults, ThemeView, self._core.options.timeout_s).result()
        self._queues |= themes
        if self._core.is_open:
            self._intake.subscribe(themes, prefetch or _PREFETCH_MAX, messages=True)

    def close(self) -> None:
        """Wait for the verdicts, and give all other sessions back without counting a failure."""
        self._is_over = True
        if self._core.is_open:
            self._intake.end().result()
            self._intake.close(self._core.options.close_s).result()

    # These callbacks run in the client's thread.

    def _on_arrival(self, held: Held, view: SessionView) -> None:
        held.watch(partial(self._on_loss, held))
        delivery = Delivery(self._core, held, view)

        if has_lost_worker(view):
            is_suspect = poison_isolation.attempt_of(view) >= poison_isolation.SUSPECT_ATTEMPT
            if not poison_isolation.enter(held, view, is_suspect=is_suspect):
                verdict = poison_isolation.hand_back(held, view)
                delivery.give_back(verdict.after, verdict.reason)
                return
        self._inbox.put(partial(self._deliver, self._queues[view.theme], delivery))

    def _on_loss(self, held: Held, loss: LeaseLost) -> None:
        held.consumer.free_slot(held)
        if loss.cause not in {"removed", "overdue"} and not self._is_over:
            # Celery then drops its prefetched tasks, which other workers may have by now.
            self._is_over = True
            self._inbox.fail(ConnectionLost(f"this worker has lost its tasks: {loss}"))

    def _on_refusal(self, error: RitornelloError) -> None:
        if not isinstance(error, ClientClosed):
            self._inbox.fail(OperationalError(f"Ritornello hands out no tasks: {error}"))
