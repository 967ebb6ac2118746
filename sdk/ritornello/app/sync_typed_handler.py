"""Handlers with a payload, without an event loop."""

from collections.abc import Sequence
from typing import Literal, TypeVar

from ritornello.app.typed_handler import TypedHandlerBase
from ritornello.fields import Seconds
from ritornello.models import Created, Trace
from ritornello.sessions.bridge import run
from ritornello.sessions.sync_session import Session
from ritornello.verdicts import Verdict

T = TypeVar("T")


class TypedHandler(TypedHandlerBase[T]):
    """A handler whose second parameter is a payload. `App.handler` returns it."""

    _is_async = False

    def __call__(self, session: Session, payload: T, /) -> Verdict | None:
        """Call the handler like any other function, for example in a test."""
        verdict: Verdict | None = self._call(session, payload)
        return verdict

    def new(
        self,
        payload: T,
        /,
        *,
        key: str | None = None,
        after: Seconds = 0,
        priority: int | None = None,
        on_conflict: Literal["reject", "return_existing"] = "reject",
        trace: Trace | None = None,
        group: str | None = None,
        idempotency_key: str | None = None,
        timeout: Seconds | None = None,
    ) -> Created:
        """Enqueue a job: create a session with this payload, due now or at `after`.

        Raises TypeError if the payload does not fit the handler's annotation. `Client.new` explains
        the other arguments. In a durable function, call this only inside a step.
        """
        return run(
            self._create(
                payload,
                after,
                on_conflict,
                key=key,
                priority=priority,
                trace=trace,
                group=group,
                idempotency_key=idempotency_key,
                timeout=timeout,
            )
        )


class TypedBatchHandler(TypedHandler[T]):
    """A `TypedHandler` with the option `batch`. Its `new` still takes one payload."""

    _is_batch = True

    def __call__(  # type: ignore[override]  # only producers can treat both kinds alike
        self, sessions: list[Session], payloads: list[T], /
    ) -> Verdict | Sequence[Verdict | None] | None:
        """Call the handler like any other function, for example in a test."""
        verdicts: Verdict | Sequence[Verdict | None] | None = self._call_batch(sessions, payloads)
        return verdicts
