"""Requests and held sessions, as objects of the core's thread."""

import itertools
import secrets
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, cast

from ritornello.common import forks
from ritornello.errors import (
    LeaseLost,
    Outcome,
    RequestError,
    RitornelloError,
    _request_error,
    _with_unknown_outcome,
)
from ritornello.models import SessionView
from ritornello.transport.frames import Message, Result

if TYPE_CHECKING:
    from ritornello.transport.consumer import Consumer

# Requests that can be repeated safely, even if an unanswered copy was done.
_HARMLESS = frozenset({"get", "link", "follow", "acquire", "resume", "touch", "reset_failures"})

FOREVER = float("inf")

Done = Callable[[Message | RitornelloError], None]


def ignore(_result: Message | RitornelloError) -> None:
    """Ignore an answer."""


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """One request, until its caller gets the answer. Times are those of `common.clock`.

    Its creator chooses one of these kinds:

        own      `is_own`: it is never repeated over another connection
        plain    no `held`: it is repeated until its deadline
        change   `held`: `RequestOrder` sends it after the earlier requests of its sessions
        verdict  `held` and `is_verdict`: it is repeated even after its caller has left

    Only a verdict has `lends_slot` or `is_unconditional`. Only a plain request or a transaction has
    `is_unsafe_to_retry`, which forbids a repeat after an unknown outcome.

    `Consumer` then moves it through these states. Own requests skip `is_asked` and `is_queued`.

        new      not `is_asked`
        waiting  only `is_asked`: behind a request of its session, or in the backoff of a retry
        queued   `is_queued`: it goes into the next frame that has room
        sent     `is_sent`, never with `is_queued`: until a response or the end of the connection

    Two fields are independent of the state. `is_over` is set once: when the caller is answered, or
    leaves a request that is no verdict. The request is still sent then if it is unconditional, or
    if later requests wait for it. `unanswered_copies` counts lost responses and unknown outcomes,
    until a revision mismatch proves that no copy was applied.
    """

    fields: dict[str, Any]  # sent unchanged
    deadline_s: float = FOREVER
    done: Done = ignore
    _: KW_ONLY
    op: str = field(init=False)
    is_unsafe_to_retry: bool = False  # if its answer is lost, a repeat could do it twice
    held: tuple[Held, ...] = ()  # the request's sessions; several only for a transaction
    is_verdict: bool = False
    lends_slot: bool = False  # the work is over, so credit follows this verdict: see `slots`
    waits_for_room: bool = True  # whether to retry while a temporary limit refuses the request
    # Set for the verdict of a session without a user. This verdict is sent even if earlier
    # requests failed. Otherwise, heartbeats would renew the session's lease for ever.
    is_unconditional: bool = False
    changes: int = 0  # by how much the request raises the session's revision
    gives: bool = False  # whether the answer hands out sessions
    until_s: float = 0.0  # when an `acquire` stops waiting
    # For each session, the number of failures that the caller knew of when it made the request.
    # If the session has had more failures, the request is skipped. If this is empty, the
    # request is never skipped.
    seen_failures: tuple[int, ...] = ()
    weight: int = 1  # its share of the server's limit for requests in flight
    # The cluster remembers the idempotency key at least until this time. After that, the
    # request is not repeated, because it could be done twice.
    known_until_s: float = FOREVER
    is_own: bool = False  # sent by the client itself, for this connection only
    is_kept: bool = False  # the request is done even if its caller is cancelled

    # Set by the core:
    seq: int = -1
    sent_s: float = 0.0
    is_asked: bool = False  # `Consumer.ask` was called with this request
    is_queued: bool = False  # waiting to be sent
    is_sent: bool = False  # the request is in flight over the current connection
    is_over: bool = False  # the caller has the answer, or no longer waits
    unanswered_copies: int = 0  # number of unanswered copies that may have been done
    failures: int = 0  # number of temporary refusals
    last_refusal: RequestError | None = None
    mismatches: int = 0
    expected: int | None = None  # revision that the session must have
    # The answer sets the next three fields. After a failure, `failure_numbers` has the number
    # of failures of each session, including the current failure.
    failure_numbers: tuple[int, ...] = ()
    given: list[tuple[Held, SessionView | None]] = field(default_factory=list)
    results: list[Result] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.op = self.fields["op"]

    def take_given(self) -> list[Held]:
        """Return the sessions in `given`, and clear it, because the caller no longer needs it."""
        given, self.given = self.given, []
        if self.op == "resume":
            for held, _ in given:
                held.users -= 1
        return [held for held, _ in given]

    @property
    def may_be_done(self) -> bool:
        """Whether an unanswered request may have been applied, or may still be."""
        return self.is_sent or self.unanswered_copies > 0

    @property
    def outcome(self) -> Outcome:
        """The outcome to report if no answer arrives."""
        return Outcome.UNKNOWN if self.may_be_done else Outcome.NOT_APPLIED

    def refused(self, error: RequestError) -> RequestError:
        """The error for the caller. The outcome is unknown if an earlier copy may be applied."""
        if not self.unanswered_copies or error.outcome is Outcome.UNKNOWN or self.op in _HARMLESS:
            return error
        return _with_unknown_outcome(error)


class Stage(Enum):
    """The stages of a held session, in order. Only a refused verdict leads back to `HELD`."""

    HELD = auto()  # accepts requests; when it has no user left, the client gives it back
    ENDING = auto()  # a user's verdict is pending; if it is refused, the session is held again
    GIVEN_BACK = auto()  # the client itself ends the session, and gives up if that is refused
    OVER = auto()  # ended by a verdict, or lost


@dataclass(slots=True, eq=False)
class Stay:
    """After its verdict, a handler waits for the session to come back."""

    until_s: float
    fits: Callable[[SessionView], bool]  # whether the handler can go on with the returned session
    back: Future[SessionView | None] = field(default_factory=Future)


@dataclass(slots=True, eq=False, repr=False)
class Held:
    """A held session, in one epoch or across a `Stay`. Its requests are done one after another.

    Each change names the revision that it expects. So the session's revision shows which unanswered
    changes were done.
    """

    consumer: Consumer  # call its methods in the core's thread
    id: str
    epoch: int
    revision: int  # last known revision
    lease_s: float
    since_s: float
    _: KW_ONLY
    expires_s: float = field(init=False)  # earliest time at which the lease can expire
    # Set if the program was told that the lease has expired. Then no answer extends it.
    is_expired: bool = False

    current: Request | None = None  # the oldest unanswered request
    # These are lists, because they are mostly empty, and an empty deque takes 760 bytes.
    ahead: list[Request] = field(default_factory=list)  # sent before `current` was answered
    waiting: list[Request] = field(default_factory=list)  # not sent yet
    failures: int = 0  # permanently failed requests: see `Request.seen_failures`
    # Number of requests that were sent over lost connections, and may still resume the session.
    # If the server does one of them, it reports the session as lost, as if another client had
    # resumed it.
    claims: int = 0
    claims_until_s: float = 0.0
    # Set when the client gives up a request that may still be done. Then an unexpected revision
    # does not prove that the current request was done. Reset by the next answered change.
    is_doubtful: bool = False

    stage: Stage = Stage.HELD
    # Number of `Session` objects in use, and of answered `resume` calls that have none yet,
    # because they read the session first.
    users: int = 0
    is_unstarted: bool = False  # it was pushed, and no code of the program has got it yet
    is_last_attempt: bool = False  # if so, confirm it with an `append` before the work begins
    is_isolating: bool = False  # a session that was kept out may get its slot: see `kept_out`
    is_detached: bool = False  # no task or thread waits for its verdict: see `sessions.detached`

    # Whether messages may have arrived since the user has last reset this. It is only reliable
    # if the server pushes messages: see `Credit.subscribe`.
    has_mail: bool = False
    next_message: int = 0  # messages with lower numbers came with the session, or were pushed
    on_mail: Callable[[], None] | None = None  # called when `has_mail` is set

    is_run: bool = False  # a run reads its cancellation as a message
    is_cancelled: bool = False
    is_told_to_cancel: bool = False  # the program knows it, so its work may be incomplete
    is_told_to_stop: bool = False  # the same, for a task that its stopping worker has cancelled

    is_resumed: bool = True  # whether the current connection holds the session
    loss: LeaseLost | None = None  # why the session ended, if not by a verdict
    # Becomes `loss`, unless it turns out that a transaction has ended the session.
    presumed_loss: LeaseLost | None = None
    # Called after a loss
    watchers: dict[Callable[[LeaseLost], None], None] = field(default_factory=dict)

    stay: Stay | None = None

    begun_s: float = 0.0  # when its time limits were set
    moved_s: float = 0.0  # when the user made the last request
    progress_s: float = FOREVER  # maximum time between two requests for the session
    total_s: float = FOREVER  # time limit for all work on the session
    # The kinds of failures for which the run has no attempts left. After such a failure, the run
    # needs no pause, because a worker will only give it up.
    exhausted_failures: tuple[str, ...] = ()
    # Completes the reason when a time limit is exceeded. Also gets the limit's key, if it has one.
    explain: Callable[[str, Any], str] | None = None

    def __post_init__(self) -> None:
        self.expires_s = self.since_s

    def claimed(self, times: int, until_s: float) -> None:
        """Count requests that were sent over a lost connection, and may still resume the session.

        They cannot do so after `until_s`.
        """
        self.claims += times
        self.claims_until_s = until_s

    def take_over(self, new: Held) -> None:
        """Go on in a later epoch, with the same users and watchers."""
        self.epoch = new.epoch
        self.revision = new.revision
        self.next_message = new.next_message

        self.lease_s = new.lease_s
        self.since_s = new.since_s
        self.expires_s = new.expires_s

        self.is_expired = False
        self.is_resumed = True
        self.has_mail = False
        self.stage = new.stage
        self.presumed_loss = None
        self.stay = None

    def hangs_in_s(self, now_s: float) -> float:
        """How long the handler of a lost session may still run before it exceeds its limit."""
        is_overdue = self.loss is not None and self.loss.cause == "overdue"
        return 0 if is_overdue else max(self.begun_s + self.total_s - now_s, 0)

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
        # Add the watcher before reading `loss`. The core sets `loss` before it calls the watchers,
        # so no loss is missed.
        self.watchers[on_lost] = None
        if self.loss is not None:
            on_lost(self.loss)

    def unwatch(self, on_lost: Callable[[LeaseLost], None]) -> None:
        """Remove a callback of `watch`. Any thread can call this."""
        self.watchers.pop(on_lost, None)

    def tell_loss(self, loss: LeaseLost) -> None:
        """Call all watchers."""
        for watcher in list(self.watchers):
            watcher(loss)

    @property
    def bound_s(self) -> float:
        """The time at which the session exceeds its first time limit; infinite without limits."""
        return min(self.moved_s + self.progress_s, self.begun_s + self.total_s)

    @property
    def is_gone(self) -> bool:
        """Whether the session has ended or was lost, so that new requests fail."""
        return self.stage is Stage.OVER or self.loss is not None

    def is_gone_at(self, now_s: float) -> bool:
        """Like `is_gone`, and also true if the lease has expired, but the core has not noticed yet.

        This happens after a suspend of the machine, because timers fire late then.
        """
        if now_s >= self.expires_s and self.stage is Stage.HELD and not self.consumer.is_waking:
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
            reported = Outcome.UNKNOWN if unknown else Outcome.NOT_APPLIED
            return LeaseLost({**self.loss.fields, "outcome": reported.value})
        detail = "the session already got a verdict: it was removed, stored or parked"
        return self.lost("requested", detail)

    def lost(self, cause: str, detail: str, outcome: Outcome = Outcome.NOT_APPLIED) -> LeaseLost:
        """Create the error for a lost session."""
        fields = {"outcome": outcome.value, "id": self.id, "epoch": self.epoch, "cause": cause}
        return cast("LeaseLost", own_error("lease_lost", detail, **fields))


def own_error(code: str, detail: str, **more: object) -> RequestError:
    """Create an error in the form of the cluster's. By default, it is final and without effect."""
    fields = {"code": code, "outcome": "not_applied", "retryable": False, "detail": detail}
    return _request_error(fields | more)


class _Keys:
    """Makes idempotency keys quickly: from a random prefix for the process, and a counter."""

    def __init__(self) -> None:
        self.begin()
        forks.resets.append(self.begin)

    def begin(self) -> None:
        self._prefix = secrets.token_urlsafe(12)
        self._numbers = itertools.count()

    def make(self) -> str:
        forks.notice()
        return f"{self._prefix}-{next(self._numbers):x}"


new_key = _Keys().make
"""Create a unique idempotency key."""
