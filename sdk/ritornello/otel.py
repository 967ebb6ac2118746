"""OpenTelemetry: a span for each attempt at a run or session, linked to the span that began it.

For the handlers and functions of an app, with a span for each step too:

    app = ritornello.App(hooks=[otel.Tracing()])

For a `Worker`:

    client = ritornello.Client(urls, options=ritornello.Options(trace=otel.current))
    worker = ritornello.Worker(client)
    worker.middleware(otel.traced)        # of ritornello.sync: otel.traced_sync

A run or session keeps the trace context of its creator (W3C Trace Context). Each attempt is a span
in its own trace, with a link to that context, so you can find all attempts from the creator's
trace. In a handler, the attempt's span is current, so calls and new sessions belong to it.

Names and attributes follow OpenTelemetry's messaging conventions. Spans contain no data. They show
only an error's type, because its message may contain data.

Install the `ritornello[otel]` extra. Your program configures sampling and export, as usual with
OpenTelemetry.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from opentelemetry import trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.context import Context, attach, detach
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from ritornello.common.interruptions import is_only
from ritornello.functions.core.interruptions import Later
from ritornello.functions.execution.context import current_step
from ritornello.functions.execution.current import CurrentRun
from ritornello.functions.hooks import Hooks
from ritornello.models import Trace
from ritornello.sessions.session import Session
from ritornello.sessions.session_base import HeldSession
from ritornello.sessions.sync_session import Session as SyncSession
from ritornello.verdicts import Verdict

_propagator = TraceContextTextMapPropagator()
_baggage = W3CBaggagePropagator()
_BAGGAGE_CHARS = 8192  # the limit of W3C Baggage
_LINKS_MAX = 128  # by default, OpenTelemetry keeps no more for a span


class Tracing(Hooks):
    """Hooks that create a span for each attempt of a session, run or step.

    Spans have names such as `process ship` and `step charge`. A step that returns its recorded
    result has no span. Attributes name the run's id, key and group, and the step. The starter's
    baggage is propagated to the run's function and steps.

    A handler's span is linked to the span in which `App.client` has created its session. A batch
    handler has one span for each call, with up to 128 such links.
    """

    def carry(self) -> Mapping[str, str]:
        carrier: dict[str, str] = {}
        _propagator.inject(carrier)
        _baggage.inject(carrier)
        # Old releases of OpenTelemetry do not cut the baggage to its limit.
        if len(text := carrier.get("baggage", "")) > _BAGGAGE_CHARS:
            carrier["baggage"] = text[: _BAGGAGE_CHARS + 1].rpartition(",")[0]
        return carrier

    @contextmanager
    def attempt(self, run: CurrentRun) -> Iterator[None]:
        # The attempt must not become a child of the span in which the worker was started.
        token = attach(trace.set_span_in_context(trace.INVALID_SPAN, _baggage.extract(run.context)))
        try:
            with _recorded(
                f"process {run.function}",
                {**_of_message(run.function, run.id), **_of_run(run)},
                kind=trace.SpanKind.CONSUMER,
                links=_links(run.context) or _links(_carrier_of(run._trace)),
            ):
                yield
        finally:
            detach(token)

    def step(self, run: CurrentRun, name: str) -> AbstractContextManager[object]:
        # A step's own name may differ for each customer, and tools group spans by their names.
        work = current_step.get()
        function_name = (work and work.record.step) or name
        return _recorded(f"step {function_name}", {**_of_run(run), "ritornello.step": name})

    @contextmanager
    def handling(self, session: HeldSession) -> Iterator[None]:
        with trace.use_span(trace.INVALID_SPAN), _span(session) as span:
            try:
                yield
            finally:
                _record_verdict(span, session.verdict)

    @contextmanager
    def handling_batch(self, sessions: Sequence[HeldSession]) -> Iterator[None]:
        with trace.use_span(trace.INVALID_SPAN), _batch_span(sessions) as span:
            try:
                yield
            finally:
                if len({type(session.verdict) for session in sessions}) == 1:
                    _record_verdict(span, sessions[0].verdict)

    def _trace_for_new_session(self) -> Trace | None:
        return current()


def current() -> Trace | None:
    """The current trace context, for `Options.trace`. None outside a span."""
    carrier: dict[str, str] = {}
    _propagator.inject(carrier)
    traceparent = carrier.get("traceparent")
    if traceparent is None:
        return None
    return Trace(traceparent, carrier.get("tracestate", ""))


async def traced(
    session: Session, handle: Callable[[Session], Awaitable[Verdict | None]]
) -> Verdict | None:
    """Middleware for a `ritornello.Worker`: a span around the handler."""
    with _span(session) as span:
        return _record_verdict(span, await handle(session))


def traced_sync(
    session: SyncSession, handle: Callable[[SyncSession], Verdict | None]
) -> Verdict | None:
    """Middleware for a `ritornello.sync.Worker`: a span around the handler."""
    with _span(session) as span:
        return _record_verdict(span, handle(session))


def _span(session: HeldSession) -> AbstractContextManager[trace.Span]:
    theme = session.theme_name or str(session.theme)
    attributes = {"ritornello.epoch": session.epoch, "ritornello.attempts": session.attempts}
    return _recorded(
        f"process {theme}",
        {**_of_message(theme, session.id), **attributes},
        kind=trace.SpanKind.CONSUMER,
        links=_links(_carrier_of(session.trace)),
    )


def _batch_span(sessions: Sequence[HeldSession]) -> AbstractContextManager[trace.Span]:
    theme = sessions[0].theme_name or str(sessions[0].theme)
    return _recorded(
        f"process {theme}",
        {**_of_theme(theme), "messaging.batch.message_count": len(sessions)},
        kind=trace.SpanKind.CONSUMER,
        links=[_link_to(session) for session in sessions[:_LINKS_MAX]],
    )


def _link_to(session: HeldSession) -> trace.Link:
    """Name a session of a batch. If its creator had no span, the link has only the name."""
    creators = _links(_carrier_of(session.trace))
    context = creators[0].context if creators else trace.INVALID_SPAN_CONTEXT
    return trace.Link(context, {"messaging.message.id": session.id})


def _of_message(theme: str, id: str) -> dict[str, str]:
    return {**_of_theme(theme), "messaging.message.id": id}


def _of_theme(theme: str) -> dict[str, str]:
    return {
        "messaging.system": "ritornello",
        "messaging.operation.type": "process",
        "messaging.operation.name": "process",
        "messaging.destination.name": theme,
    }


def _of_run(run: CurrentRun) -> dict[str, str | int]:
    attributes: dict[str, str | int | None] = {
        "ritornello.function": run.function,
        "ritornello.run.id": run.id,
        "ritornello.run.key": run.key,
        "ritornello.run.group": run.group,
        "ritornello.run.attempt": run.attempt,
    }
    return {name: value for name, value in attributes.items() if value is not None}


@contextmanager
def _recorded(name: str, attributes: Mapping[str, str | int], **how: Any) -> Iterator[trace.Span]:  # noqa: ANN401
    """A current span, which records only the type of an error."""
    with trace.get_tracer("ritornello").start_as_current_span(
        name, attributes=attributes, record_exception=False, set_status_on_exception=False, **how
    ) as span:
        try:
            yield span
        except BaseException as error:
            if is_only(error, Later):
                raise  # it is no failure
            span.set_attribute("error.type", type(error).__qualname__)
            if isinstance(error, Exception):
                span.set_status(trace.StatusCode.ERROR)
            raise


def _carrier_of(context: Trace | None) -> dict[str, str]:
    return {"traceparent": context.traceparent, "tracestate": context.tracestate} if context else {}


def _links(carrier: Mapping[str, str]) -> list[trace.Link]:
    context = trace.get_current_span(_propagator.extract(carrier, Context())).get_span_context()
    return [trace.Link(context)] if context.is_valid else []


def _record_verdict(span: trace.Span, verdict: Verdict | None) -> Verdict | None:
    if verdict is not None:
        span.set_attribute("ritornello.verdict", type(verdict).__name__.lower())
    return verdict
