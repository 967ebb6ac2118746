"""Orders the requests of held sessions, so that each is done once.

- A change names the revision that it expects. No other client changes a held session. So if a
  change is repeated although it was done, the revision no longer matches.
- Changes are sent *ahead*, before the earlier ones are answered. The server keeps their order. If a
  change fails, the server skips the later changes, and the client queues these again.
- After a temporary refusal, a request is repeated, and later requests wait. After a permanent
  refusal, later requests are skipped, as on the server: their caller expected the earlier requests
  to succeed.
- A verdict is repeated until it is answered, even if its caller has left. If the session has ended
  meanwhile, perhaps an earlier copy of the verdict ended it: see `_settle`.
- A transaction is sent when it is the next request of all its sessions.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from ritornello import limits
from ritornello.common.log import Log
from ritornello.errors import (
    LeaseLost,
    Outcome,
    ProtocolError,
    RequestError,
    RevisionMismatch,
    RitornelloError,
    SessionNotFound,
    TxnAborted,
    WrongPhase,
    _with_unknown_outcome,
)
from ritornello.transport.frames import Message
from ritornello.transport.requests import Held, Request, Stage, own_error

if TYPE_CHECKING:
    from ritornello.transport.consumer import Consumer

VERDICTS = frozenset({"remove", "finish", "store", "park"})
_OVER = (LeaseLost, SessionNotFound, WrongPhase)


class RequestOrder:
    """Orders the requests of held sessions by the rules above."""

    def __init__(self, host: Consumer) -> None:
        self._host = host

    # From callers

    def ask(self, request: Request) -> RitornelloError | None:
        """Add a request to the queues of its sessions. Returns an error if that is not possible."""
        for held in request.held:
            if held.stage is not Stage.HELD:
                return held.over()
        for held, seen in zip(request.held, request.seen_failures, strict=False):
            if seen < held.failures:
                return _skipped_error()
        for held in request.held:
            held.waiting.append(request)
            if request.is_verdict:
                held.stage = Stage.ENDING
        self.go_on(request.held[0])
        return None

    def withdraw(self, request: Request) -> None:
        """Drop a cancelled request that was not sent, and skip the requests behind it.

        The cancellation does not count as a failure, because the caller knows about it.
        """
        self._recall_from(request)
        behind = self._behind(request)
        self._remove(request, *behind)
        self._skip(behind)
        self._go_on_without(request, *behind)

    def refuse(self, request: Request, error: RitornelloError) -> None:
        """Fail a request that was not done, for a reason that applies to later requests too."""
        count_failure(request)
        self._remove(request)
        self._host.answer(request, error)
        self._go_on_without(request)

    def on_late(self, request: Request) -> None:
        """Handle a request after its deadline. If it may yet be done, it stays in the queue."""
        error = self._host.too_late(request)
        if request.is_verdict:
            self._host.answer(request, _with_unknown_outcome(error))
        elif request.may_be_done:
            self._host.answer(request, error)
        else:
            self._recall_from(request)
            self.fail(request, error)

    def go_on(self, held: Held) -> None:
        """Send the next request of a session, unless another session of the request is busy."""
        if held.stage is Stage.OVER:  # a verdict in a transaction has ended the session
            self._fail_all(held)
        elif held.presumed_loss is not None and held.current is None:
            self.lose(held, held.presumed_loss)  # no transaction has ended the session

        if not held.waiting:
            return
        if held.current is not None:
            self._send_ahead(held)
            return

        # A transaction is sent only when it is the next request of all its sessions.
        request = held.waiting[0]
        for session in request.held:
            if (
                session.current is not None
                or not session.is_resumed
                or session.waiting[0] is not request
            ):
                return

        for session in request.held:
            session.waiting.pop(0)
            session.current = request
        self._host.queue(request)
        if held.waiting:
            self._send_ahead(held)

    def _send_ahead(self, held: Held) -> None:
        """Send more changes before the first one is answered."""
        if not held.is_resumed or held.is_doubtful or not _goes_ahead(held.current):
            return
        while held.waiting and len(held.ahead) < limits.AHEAD and _goes_ahead(held.waiting[0]):
            request = held.waiting.pop(0)
            held.ahead.append(request)
            # The session's revision after all earlier changes, if these succeed.
            request.expected = held.revision + len(held.ahead)
            self._host.queue(request)

    def recall(
        self, held: Held, first: Request | None = None, *, is_doubtful: bool = False
    ) -> None:
        """Put changes that were sent ahead back into the queue: all, or those from `first` on.

        With `is_doubtful`, the changes may have been done. Otherwise, they were certainly not done.
        """
        request = None
        while held.ahead and (request is None or request is not first):
            request = held.ahead.pop()
            request.unanswered_copies += is_doubtful and request.is_sent
            self._host.recall(request)
            held.waiting.insert(0, request)

    def _recall_from(self, request: Request) -> None:
        """If this request was sent ahead, put it and the later ones back into the queue."""
        for held in request.held:
            if request in held.ahead:
                self.recall(held, request)

    # From the cluster

    def on_resumed(self, held: Held, revision: int) -> None:
        """Continue with a resumed session, which now has this revision."""
        held.is_resumed = True
        held.presumed_loss = None
        request = held.current
        if request is None:
            held.revision = revision
            self.go_on(held)
        elif _seems_done(request, revision):
            self._seems_done(request, held, revision)
        elif all(session.is_resumed for session in request.held):
            held.revision = revision
            self._host.queue(request)

    def on_succeeded(self, request: Request, message: Message) -> None:
        """Handle the answer to a request that was done. Raises `ProtocolError`."""
        if request.op == "txn":
            self._txn_done(request, message)
        else:
            self._done(request, request.held[0], message)

    def on_failed(self, request: Request, error: RequestError) -> None:
        """Handle a refused request. Raises `ProtocolError`."""
        held = request.held[0]
        is_doubtful = error.outcome is Outcome.UNKNOWN
        if request in held.ahead:  # refused before the earlier requests were answered
            self.recall(held, request, is_doubtful=is_doubtful)
            return
        if held.current is request:
            self.recall(held, is_doubtful=is_doubtful)

        if held.current is not request:
            self._host.answer(request, error)  # the session ended before this answer came
        elif request.op == "txn":
            self._txn_failed(request, error)
        elif isinstance(error, _OVER):
            self.on_over(held, error)
        elif isinstance(error, RevisionMismatch):
            self._on_mismatch(request, held, error)
        elif self._host.may_try_again(request, error):
            self._host.try_later(request, error)
        else:
            self.fail(request, request.refused(error))

    def on_over(self, held: Held, error: RequestError) -> None:
        """Handle an error which says that a session has ended, perhaps by its own verdict."""
        current = held.current
        cause = "removed" if isinstance(error, SessionNotFound) else "unknown"
        loss = held.lost(cause, error.detail)
        if current is not None and is_asked_again(current):
            held.presumed_loss = loss
            held.is_resumed = True  # lets the transaction be sent again
            if all(session.is_resumed for session in current.held):
                self._host.queue(current)
        elif current is not None and current.is_verdict and current.unanswered_copies:
            self._settle(held, current, error)
        else:
            self.lose(held, loss)

    def lose(self, held: Held, loss: LeaseLost) -> None:
        """End a session that was lost, and call its watchers."""
        if held.stage is Stage.OVER:
            return
        self._end(held)
        # After an exceeded time limit, `loss` is already set, and the watchers were called.
        was_reported = held.loss is not None
        held.loss = loss
        self._fail_all(held)
        if not was_reported:
            held.tell_loss(loss)

    def _fail_all(self, held: Held) -> None:
        """Fail all requests of an ended session, and skip the requests that wait for them."""
        if held.current is None and not held.waiting and not held.ahead:
            return

        self.recall(held, is_doubtful=True)
        pending = [*held.waiting] if held.current is None else [held.current, *held.waiting]
        held.current = None
        held.waiting.clear()

        skipped: list[Request] = []
        for request in pending:
            if request.may_be_done:
                for session in request.held:
                    session.is_doubtful = True
            skipped += self._drop(request, held.over(request.outcome))
        self._go_on_without(*pending, *skipped)

    def on_verdict_checked(self, request: Request, answer: Message | RitornelloError) -> None:
        """Decide from a session's current state whether its verdict was done."""
        (held,) = request.held
        if held.stage is Stage.OVER:
            return

        view = answer.session if isinstance(answer, Message) else None
        cause = "parked" if request.op == "park" else request.fields.get("cause", "requested")
        if (
            view is not None
            and (view.epoch, view.revision) == (held.epoch, held.revision + 1)
            and view.history
            and view.history[-1].cause == cause
        ):
            due_ms = view.due_ms or 0
            parked = view.phase == "parked"
            done = Message(id=view.id, revision=view.revision, due_ms=due_ms, parked=parked)
            self._done(request, held, done)
        else:
            detail = "the session has ended, perhaps because of this verdict"
            self.lose(held, held.lost("unknown", detail, Outcome.UNKNOWN))

    # Outcomes

    def _done(self, request: Request, held: Held, message: Message) -> None:
        if held.stage is not Stage.OVER:
            held.revision = message.revision
            held.is_doubtful &= not request.changes
            if request.sent_s:
                held.lasts_until(request.sent_s + held.lease_s)
            if request.is_verdict:
                if message.parked and held.loss is not None:  # no caller gets this answer
                    Log("ritornello.worker").error(
                        "session %s is parked: it has reached its theme's max_attempts",
                        held.id,
                        extra={"code": "session_parked"},
                    )
                self._end(held)
        self._host.answer(request, message)
        self._free(request)

    def _seems_done(self, request: Request, held: Held, revision: int) -> None:
        held.revision = revision
        if not held.is_doubtful:
            request.sent_s = 0.0  # an earlier copy was done; the last one renewed no lease
            self._done(request, held, Message(revision=revision))
            return
        detail = "the session has changed, perhaps because of this request"
        self.fail(request, own_error("internal", detail, outcome=Outcome.UNKNOWN.value))

    def _txn_done(self, request: Request, message: Message) -> None:
        results = request.results
        operations = request.fields["operations"]
        if len(results) != len(operations):
            raise ProtocolError("a transaction must have one result for each operation")

        by_id = {held.id: held for held in request.held}
        for operation, result in zip(operations, results, strict=True):
            held = by_id.get(operation.get("id"))
            if held is not None and held.stage is not Stage.OVER:
                held.revision = result.revision
                # An answered change ends the doubt. Only an operation with data is a change.
                held.is_doubtful &= not operation.get("data")
                if (
                    not request.unanswered_copies
                ):  # a repeat may get an old answer, which renews no lease
                    held.lasts_until(request.sent_s + held.lease_s)
                if operation["op"] in VERDICTS:
                    self._end(held)

        self._host.answer(request, message)
        self._free(request)

    def _on_mismatch(self, request: Request, held: Held, error: RevisionMismatch) -> None:
        """Handle an unexpected revision. An earlier copy of the same request may have caused it."""
        current = error.current
        if current is None or request.expected is None:
            raise ProtocolError("a revision_mismatch must contain the current revision")
        if _seems_done(request, current):
            self._seems_done(request, held, current)
            return

        request.mismatches += 1
        if request.mismatches > limits.MISMATCHES_MAX:
            self.fail(request, error)
        else:
            held.revision = current
            self._host.queue(request)

    def _txn_failed(self, request: Request, error: RequestError) -> None:
        if self._host.may_try_again(request, error):
            self._host.try_later(request, error)
            return

        cause = error.cause if isinstance(error, TxnAborted) else error
        if isinstance(cause, RevisionMismatch) and request.mismatches < limits.MISMATCHES_MAX:
            # Earlier copies of the request name an old revision, so the server will refuse them
            # if they still arrive. Their outcome is no longer in doubt.
            request.mismatches += 1
            request.unanswered_copies = 0
            for held in request.held:
                if held.id == cause.fields.get("id") and cause.current is not None:
                    held.revision = cause.current
            self._host.queue(request)
            return

        # If the transaction failed because a session has ended, only that session is lost.
        operations = request.fields["operations"]
        position = error.position if isinstance(error, TxnAborted) else None
        lost_id = None
        if isinstance(cause, _OVER):
            lost_id = cause.fields.get("id")
            if position is not None and position < len(operations):
                lost_id = operations[position].get("id")

        self.fail(request, request.refused(error))
        for held in request.held:
            if isinstance(cause, _OVER) and held.id == lost_id:
                self.lose(held, held.lost("unknown", cause.detail))

    def fail(self, request: Request, error: RitornelloError) -> None:
        """Fail a request, and skip the requests behind it in the queues of all its sessions."""
        if error.outcome is Outcome.UNKNOWN:
            for held in request.held:
                held.is_doubtful = True
        self._go_on_without(request, *self._drop(request, error))

    def _drop(self, request: Request, error: RitornelloError) -> list[Request]:
        """Remove a failed request. Skip the requests behind it, and return the skipped ones."""
        behind = self._behind(request)
        count_failure(request)
        self._remove(request, *behind)
        self._host.answer(request, error)
        self._skip(behind)
        return behind

    def _skip(self, requests: Iterable[Request]) -> None:
        for request in requests:
            count_failure(request)
            self._host.answer(request, request.refused(_skipped_error()))

    def _behind(self, request: Request) -> list[Request]:
        """The requests that wait behind a request, directly or indirectly."""
        reached: dict[Request, None] = {request: None}
        unvisited = [request]
        while unvisited:
            earlier = unvisited.pop()
            for held in earlier.held:
                waiting = list(held.waiting)
                behind = waiting[waiting.index(earlier) + 1 :] if earlier in waiting else waiting
                new = [
                    other for other in behind if other not in reached and not other.is_unconditional
                ]
                reached |= dict.fromkeys(new)
                unvisited += new
        return [other for other in reached if other is not request]

    def _free(self, request: Request) -> None:
        """Remove an answered request, and send the next requests of its sessions."""
        self._remove(request)
        for held in request.held:
            self.go_on(held)

    def _remove(self, *requests: Request) -> None:
        """Remove requests from their sessions. Do this before callbacks that use the sessions."""
        for request in requests:
            for held in request.held:
                if held.current is request:
                    held.current = held.ahead.pop(0) if held.ahead else None
                elif request in held.waiting:
                    held.waiting.remove(request)
                if request.is_verdict and held.stage is Stage.ENDING:
                    held.stage = Stage.HELD

    def _go_on_without(self, *requests: Request) -> None:
        for held in dict.fromkeys(held for request in requests for held in request.held):
            self.go_on(held)
            self._host.give_back_unused(held)

    def _settle(self, held: Held, verdict: Request, error: RequestError) -> None:
        """Find out whether an unanswered verdict was done.

        If the session no longer exists, a `remove` or `finish` was done. Otherwise, the session's
        history shows what happened, unless the session was already handed out again.
        """
        is_gone = isinstance(error, SessionNotFound)
        if is_gone and verdict.op in {"remove", "finish"}:
            self._done(verdict, held, Message(id=held.id, revision=held.revision + 1))
        elif verdict.op == "remove":
            self.lose(held, held.lost("unknown", error.detail))
        elif is_gone:
            self.lose(held, held.lost("removed", error.detail, Outcome.UNKNOWN))
        else:
            self._host.check_verdict(verdict)

    def _end(self, held: Held) -> None:
        held.stage = Stage.OVER
        self._host.forget_session(held)


def _goes_ahead(request: Request | None) -> bool:
    """Whether a request can be in flight together with others of the same session.

    This is possible for a simple change that was not sent before.
    """
    if request is None or request.changes != 1:
        return False
    return not (
        request.is_unsafe_to_retry
        or request.unanswered_copies
        or request.mismatches
        or request.is_over
    )


def _seems_done(request: Request, revision: int) -> bool:
    """Whether the current revision shows that an earlier copy of a change was done."""
    return (
        request.unanswered_copies > 0
        and request.changes > 0
        and request.expected is not None
        and revision > request.expected
    )


def is_asked_again(request: Request) -> bool:
    """Whether a repeated request gets its original answer, even if its sessions have ended.

    This is the case for a transaction, because the cluster remembers its idempotency key.
    """
    return request.op == "txn" and request.unanswered_copies > 0 and not request.is_unsafe_to_retry


def count_failure(request: Request) -> None:
    """Count a permanent failure. Requests are skipped if their callers do not know of it yet."""
    for held in request.held:
        held.failures += 1
    request.failure_numbers = tuple(held.failures for held in request.held)


def _skipped_error() -> RequestError:
    detail = "an earlier request for the same session has failed"
    return own_error("skipped", detail, retryable=True)
