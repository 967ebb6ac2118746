"""Requests and held sessions, as objects of the core's thread."""

import itertools
import os
import secrets
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

from ritornello.core.frames import Message, Result
from ritornello.errors import (
    LeaseLost,
    Outcome,
    RequestError,
    RitornelloError,
    with_unknown_outcome,
)
from ritornello.models import SessionView

# Requests that can be repeated safely, even if an unanswered copy was done.
_HARMLESS = frozenset({"get", "link", "follow", "acquire", "resume", "touch", "reset_failures"})

Done = Callable[[Message | RitornelloError], None]


class Home(Protocol):
    """The connection that holds a session. All calls are made in the core's thread."""

    level: int  # the cluster has reached at least this level; any thread can read it

    def ask(self, request: "Request") -> None:
        """Send a request."""

    def cancel(self, request: "Request") -> None:
        """Stop waiting for a request."""

    def give_back(self, held: "Held", reason: str = "") -> None:
        """Give a session back to the cluster, without counting the attempt."""

    def give_back_unused(self, held: "Held", reason: str = "") -> None:
        """Give a session back to the cluster, unless it has a user or is about to get one."""

    def bound(self, held: "Held", bounds: "Bounds") -> None:
        """Set time limits for the work on a session."""


class Way(Enum):
    """Whether to repeat a request whose answer was lost."""

    AGAIN = auto()  # repeat: a second execution is harmless, or is detected
    ONCE = auto()  # do not repeat: the request may have been done
    TRY = auto()  # like `ONCE`, and do not wait for a limit either


class Request:
    """One request, until its caller gets the answer."""

    __slots__ = (
        "changes",
        "deadline_s",
        "done",
        "doubts",
        "expected",
        "failure_numbers",
        "failures",
        "fields",
        "given",
        "gives",
        "held",
        "is_asked",
        "is_kept",
        "is_over",
        "is_own",
        "is_queued",
        "is_sent",
        "is_unconditional",
        "is_verdict",
        "known_until_s",
        "last_refusal",
        "mismatches",
        "op",
        "results",
        "seen_failures",
        "sent_s",
        "seq",
        "until_s",
        "way",
        "weight",
    )

    def __init__(
        self,
        fields: dict[str, Any],
        deadline_s: float,
        done: Done,
        *,
        way: Way = Way.AGAIN,
        held: "tuple[Held, ...]" = (),
        is_verdict: bool = False,
        is_unconditional: bool = False,
        changes: int = 0,
        gives: bool = False,
        until_s: float = 0.0,
        seen_failures: tuple[int, ...] = (),
        weight: int = 1,
        is_own: bool = False,
        known_until_s: float = float("inf"),
    ) -> None:
        """`fields` are sent unchanged. Times are those of `ritornello.core.clock`."""
        self.fields = fields
        self.op: str = fields["op"]
        self.deadline_s = deadline_s
        self.done = done
        self.way = way
        self.held = held  # the request's sessions; several only for a transaction
        self.is_verdict = is_verdict
        # Set for the verdict of a session without a user. This verdict is sent even if earlier
        # requests failed. Otherwise, heartbeats would renew the session's lease for ever.
        self.is_unconditional = is_unconditional
        self.changes = changes  # by how much the request raises the session's revision
        self.gives = gives  # whether the answer hands out sessions
        self.until_s = until_s  # when an `acquire` stops waiting
        # For each session, the number of failures that the caller knew of when it made the request.
        # If the session has had more failures, the request is skipped. If this is empty, the
        # request is never skipped.
        self.seen_failures = seen_failures
        self.weight = weight  # its share of the server's limit for requests in flight
        # The cluster remembers the idempotency key at least until this time. After that, the
        # request is not repeated, because it could be done twice.
        self.known_until_s = known_until_s
        self.is_own = is_own  # sent by the client itself, for this connection only
        self.is_kept = False  # the request is done even if its caller is cancelled
        self.seq = -1
        self.sent_s = 0.0
        self.is_asked = False  # `Home.ask` was called with this request
        self.is_queued = False  # waiting to be sent
        self.is_sent = False  # in flight over the current connection
        self.is_over = False  # the caller has the answer, or no longer waits
        self.doubts = 0  # number of unanswered copies that may have been done
        self.failures = 0  # number of temporary refusals
        self.last_refusal: RequestError | None = None
        self.mismatches = 0
        self.expected: int | None = None  # revision that the session must have
        # The answer sets the next three fields. After a failure, `failure_numbers` has the number
        # of failures of each session, including the current failure.
        self.failure_numbers: tuple[int, ...] = ()
        self.given: list[tuple[Held, SessionView | None]] = []
        self.results: list[Result] = []

    def take_given(self) -> "list[Held]":
        """Return the sessions in `given`, and clear it, because the caller no longer needs it."""
        given, self.given = self.given, []
        if self.op == "resume":
            for held, _ in given:
                held.users -= 1
        return [held for held, _ in given]

    @property
    def may_be_done(self) -> bool:
        """Whether an unanswered request may have been done, or may still be done."""
        return self.is_sent or self.doubts > 0

    @property
    def outcome(self) -> Outcome:
        """The outcome to report if no answer arrives."""
        return Outcome.UNKNOWN if self.may_be_done else Outcome.NOT_APPLIED

    def refused(self, error: RequestError) -> RequestError:
        """The error for the caller. The outcome is unknown if an earlier copy may be applied."""
        if not self.doubts or error.outcome is Outcome.UNKNOWN or self.op in _HARMLESS:
            return error
        return with_unknown_outcome(error)


@dataclass(frozen=True, slots=True)
class Bounds:
    """Time limits for the work on a session."""

    progress_s: float | None = None  # maximum time between two requests for the session
    total_s: float | None = None


class Stage(Enum):
    """The stages of a held session, in order. Only a refused verdict leads back to `HELD`."""

    HELD = auto()  # accepts requests; when it has no user left, the client gives it back
    ENDING = auto()  # a user's verdict is pending; if it is refused, the session is held again
    GIVEN_BACK = auto()  # the client itself ends the session, and gives up if that is refused
    OVER = auto()  # ended by a verdict, or lost


class Slot(Enum):
    """When the work on a pushed session ends, so that its worker can get another session."""

    AT_END = auto()  # when its handler returns
    AT_VERDICT = auto()  # before the verdict is answered, because a function has returned by then
    EARLY = auto()  # the verdict was sent, and is not answered yet
    FREE = auto()  # the work has ended, or the session was not pushed


class Held:
    """A held session, in one epoch. The session's requests are done one after another.

    Each change names the revision that it expects. So the session's revision shows which unanswered
    changes were done.
    """

    __slots__ = (
        "ahead",
        "begun_s",
        "bounds",
        "claims",
        "claims_until_s",
        "current",
        "epoch",
        "expires_s",
        "failures",
        "has_mail",
        "home",
        "id",
        "is_doubtful",
        "is_expired",
        "is_resumed",
        "lease_s",
        "loss",
        "moved_s",
        "next_message",
        "on_mail",
        "presumed_loss",
        "revision",
        "since_s",
        "slot",
        "stage",
        "users",
        "waiting",
        "watchers",
    )

    def __init__(
        self, home: Home, id: str, epoch: int, revision: int, *, lease_s: float, since_s: float
    ) -> None:
        self.home = home
        self.id = id
        self.epoch = epoch
        self.revision = revision  # last known revision
        self.lease_s = lease_s
        self.since_s = since_s
        self.expires_s = since_s  # earliest time at which the lease can expire
        # Set if the program was told that the lease has expired. Then no answer extends it.
        self.is_expired = False
        self.current: Request | None = None  # the oldest unanswered request
        self.ahead: deque[Request] = deque()  # requests sent before `current` was answered
        self.waiting: deque[Request] = deque()  # not sent yet
        self.failures = 0  # permanently failed requests: see `Request.seen_failures`
        # Number of requests that were sent over lost connections, and may still resume the session.
        # If the server does one of them, it reports the session as lost, as if another client had
        # resumed it.
        self.claims = 0
        self.claims_until_s = since_s
        # Set when the client gives up a request that may still be done. Then an unexpected revision
        # does not prove that the current request was done. Reset by the next answered change.
        self.is_doubtful = False
        self.stage = Stage.HELD
        # Number of `Session` objects in use, and of answered `resume` calls that have none yet,
        # because they read the session first.
        self.users = 0
        # Whether messages may have arrived since the user has last reset this. It is only reliable
        # if the server pushes messages: see `Credit.subscribe`.
        self.has_mail = False
        self.next_message = 0  # messages with lower numbers came with the session
        self.on_mail: Callable[[], None] | None = None  # called when `has_mail` is set
        self.is_resumed = True  # whether the current connection holds the session
        self.loss: LeaseLost | None = None  # why the session ended, if not by a verdict
        # Becomes `loss`, unless it turns out that a transaction has ended the session.
        self.presumed_loss: LeaseLost | None = None
        self.watchers: dict[Callable[[LeaseLost], None], None] = {}  # called after a loss
        self.slot = Slot.FREE
        self.begun_s = since_s  # when the work on the session began
        self.moved_s = since_s  # when the user made the last request
        self.bounds = Bounds()

    def claimed(self, times: int, until_s: float) -> None:
        """Count requests that were sent over a lost connection, and may still resume the session.

        They cannot do so after `until_s`.
        """
        self.claims += times
        self.claims_until_s = until_s

    def note_mail(self) -> None:
        """Note that messages may have arrived."""
        self.has_mail = True
        on_mail = self.on_mail
        if on_mail is not None:
            on_mail()

    def watch(self, on_lost: Callable[[LeaseLost], None]) -> None:
        """Call `on_lost` when the session is lost, or now if it was lost already.

        Any thread can call this. If the session is lost at this moment, `on_lost` is called twice.
        """
        self.watchers[on_lost] = None  # before reading `loss`, which the core sets first
        if self.loss is not None:
            on_lost(self.loss)

    def unwatch(self, on_lost: Callable[[LeaseLost], None]) -> None:
        """Remove a callback of `watch`. Any thread can call this."""
        self.watchers.pop(on_lost, None)

    def tell_loss(self, loss: LeaseLost) -> None:
        """Call all watchers."""
        for one in list(self.watchers):
            one(loss)

    def bound(self, bounds: "Bounds") -> None:
        """Set time limits for the work on this session."""
        self.home.bound(self, bounds)

    @property
    def bound_s(self) -> float:
        """The time at which the session exceeds its first time limit; infinite without limits."""
        ends_s = [float("inf")]
        if self.bounds.progress_s is not None:
            ends_s.append(self.moved_s + self.bounds.progress_s)
        if self.bounds.total_s is not None:
            ends_s.append(self.begun_s + self.bounds.total_s)
        return min(ends_s)

    @property
    def is_gone(self) -> bool:
        """Whether the session has ended or was lost, so that new requests fail."""
        return self.stage is Stage.OVER or self.loss is not None

    def is_gone_at(self, now_s: float) -> bool:
        """Like `is_gone`, and also true if the lease has expired, but the core has not noticed yet.

        This happens after a suspend of the machine, because timers fire late then.
        """
        if now_s >= self.expires_s and self.stage is Stage.HELD:
            self.is_expired = True
        return self.is_gone or self.is_expired

    def lasts_until(self, expires_s: float) -> None:
        """Extend the lease after an answer from the cluster."""
        if not self.is_expired:
            self.expires_s = max(self.expires_s, expires_s)

    def over(self, outcome: Outcome = Outcome.NOT_APPLIED) -> LeaseLost:
        """The error for new and unanswered requests after the session has ended."""
        if self.loss is not None:
            unknown = Outcome.UNKNOWN in {outcome, self.loss.outcome}
            told = Outcome.UNKNOWN if unknown else Outcome.NOT_APPLIED
            return LeaseLost({**self.loss.fields, "outcome": told.value})
        detail = "the session already got a verdict: it was removed, stored or parked"
        return self.lost("requested", detail)

    def lost(self, cause: str, detail: str, outcome: Outcome = Outcome.NOT_APPLIED) -> LeaseLost:
        """Create the error for a lost session."""
        return LeaseLost(
            {
                "code": "lease_lost",
                "outcome": outcome.value,
                "retryable": False,
                "detail": detail,
                "id": self.id,
                "epoch": self.epoch,
                "cause": cause,
            }
        )


def ignore(_result: Message | RitornelloError) -> None:
    """Ignore an answer."""


class _Keys:
    """Makes idempotency keys quickly: from a random prefix for the process, and a counter."""

    def __init__(self) -> None:
        self.begin()
        if sys.platform != "win32":
            os.register_at_fork(after_in_child=self.begin)

    def begin(self) -> None:
        self._prefix = secrets.token_urlsafe(12)
        self._numbers = itertools.count()

    def make(self) -> str:
        return f"{self._prefix}-{next(self._numbers):x}"


new_key = _Keys().make
"""Create a unique idempotency key."""
