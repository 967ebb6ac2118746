"""Sentry: a scope for each attempt of a session or run, and one event for each that fails.

    sentry_sdk.init(dsn)
    app = ritornello.App(hooks=[sentry.Reporting()])

Install the `ritornello[sentry]` extra.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import sentry_sdk

from ritornello import logs
from ritornello.common.interruptions import is_only
from ritornello.errors import LeaseLost
from ritornello.functions.attempts.attempt import Attempt
from ritornello.functions.core.interruptions import Later
from ritornello.functions.execution.current import CurrentRun
from ritornello.functions.hooks import Hooks
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Park
from ritornello.workers.tracebacks import causes_of

_ERRORS_MAX = 16  # errors that an attempt remembers, each with its frames
# Sentry's headers, by their names in a run's context
_HEADERS = {"sentry-trace": "sentry-trace", "sentry-baggage": "baggage"}
# The logger and the module that log the end of an attempt
_ENDINGS = "ritornello.functions", Attempt.__module__.rpartition(".")[2]


class Reporting(Hooks):
    """Hooks that report failed attempts, and parked sessions and runs, to Sentry.

    The user, tags and breadcrumbs of an attempt never leak into another run. Events have the tags
    `run_function`, `run_id`, `run_key`, `run_attempt` and `run_step`, and belong to the trace in
    which the run was started. A sleep, `Later`, and errors that the function catches send nothing.

    Handler events have `session_theme`, `session_id`, `session_key` and `session_attempt`. Those
    of a batch with several sessions have `session_theme` and `session_count`.
    """

    def carry(self) -> Mapping[str, str]:
        if not sentry_sdk.is_initialized():
            return {}
        headers = zip(
            _HEADERS, (sentry_sdk.get_traceparent(), sentry_sdk.get_baggage()), strict=True
        )
        return {name: value for name, value in headers if value}

    @contextmanager
    def attempt(self, run: CurrentRun) -> Iterator[None]:
        with _own_scope(run.function) as (scope, events):
            if run._is_sealed:
                _hide_variables()
                # A step may call `sentry_sdk.init`, which replaces `before_send`.
                scope.add_event_processor(_WithoutVariables(None))

            sentry_sdk.continue_trace(
                {
                    header: run.context[name]
                    for name, header in _HEADERS.items()
                    if name in run.context
                }
            )

            try:
                yield
            except Exception as error:
                events.fail(error)
                raise
            else:
                # An attempt can log an error without an exception, as when a failing scheduled run
                # gives way to the next run.
                if events.ending:
                    sentry_sdk.capture_message(events.ending, "error")

    @contextmanager
    def handling(self, session: HeldSession) -> Iterator[None]:
        with _handler_scope((session,)):
            yield

    @contextmanager
    def handling_batch(self, sessions: Sequence[HeldSession]) -> Iterator[None]:
        with _handler_scope(sessions) as events:
            yield
            # A call sends one event at most, however many sessions it parks.
            for session in sessions:
                if isinstance(session.verdict, Park):
                    events.fail(session.verdict)
                    break

    @contextmanager
    def step(self, run: CurrentRun, name: str) -> Iterator[None]:  # noqa: ARG002
        try:
            yield
        except Exception as error:
            _events.get().failed_steps.append((error, name))
            raise

    @contextmanager
    def worker(self) -> Iterator[None]:
        try:
            yield
        finally:
            sentry_sdk.flush()  # a worker's process may end without `atexit`


@contextmanager
def _handler_scope(sessions: Sequence[HeldSession]) -> Iterator[_Events]:
    """A scope for one call of a handler, which reports its error."""
    with _own_scope(sessions[0].theme_name or str(sessions[0].theme)) as (_, events):
        try:
            yield events
        except Exception as error:
            # A lost session or `Later` is no failure of the handler.
            is_lost = isinstance(error, LeaseLost) and any(session.is_lost for session in sessions)
            if not (is_lost or is_only(error, Later)):
                events.fail(error)
            raise


@contextmanager
def _own_scope(transaction: str) -> Iterator[tuple[sentry_sdk.Scope, _Events]]:
    """A new scope and trace for one attempt, with its log fields as tags."""
    events = _Events()
    _events.set(events)
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.add_event_processor(events.process)
        for name, value in logs.fields().items():
            scope.set_tag(name, value)
        sentry_sdk.get_current_scope().set_transaction_name(transaction, "task")
        scope.set_new_propagation_context()
        try:
            yield scope, events
        finally:
            events.clear()


def _hide_variables() -> None:
    """Keep local variables out of all later events of the process.

    A scope is not enough, because a thread or a forgotten task reports outside of the scope. An
    event processor is not enough either: Sentry adds the stack to a message after the processors.
    """
    client = sentry_sdk.get_client()
    if client.is_active() and not isinstance(client.options["before_send"], _WithoutVariables):
        client.options["before_send"] = _WithoutVariables(client.options["before_send"])


@dataclass
class _WithoutVariables:
    """A `before_send` that removes local variables, and then calls the program's own."""

    before_send: Callable[[Any, Any], Any] | None

    def __call__(self, event: Any, hint: object) -> Any:  # noqa: ANN401 - Sentry's types vary
        for part in ("exception", "threads"):
            for entry in event.get(part, {}).get("values", ()):
                for frame in (entry.get("stacktrace") or {}).get("frames", ()):
                    frame.pop("vars", None)
        return event if self.before_send is None else self.before_send(event, hint)


class _Events:
    """The events of one attempt.

    Sentry may also make events from our log, so this class keeps errors from being sent twice.
    """

    def __init__(self) -> None:
        self.failed_steps: deque[tuple[BaseException, str]] = deque(maxlen=_ERRORS_MAX)
        self.ending = ""  # our log's error about the end of the attempt, if it has no exception
        self._has_failed = False
        self._sent: deque[BaseException] = deque(maxlen=_ERRORS_MAX)

    def process(self, event: Any, hint: dict[str, Any]) -> Any:  # noqa: ANN401 - Sentry's types vary
        """Add the step to an event. Returns None for an event that `attempt` sends later."""
        record: logging.LogRecord | None = hint.get("log_record")
        error: BaseException | None = (hint.get("exc_info") or (None, None))[1]
        if getattr(record, "code", None) == "payload_invalid":  # the event of its `Park` follows
            return None

        is_ours = record is not None and (record.name, record.module) == _ENDINGS
        if record is not None and is_ours and error is None and record.levelno >= logging.ERROR:
            self.ending = record.getMessage()
            return None

        if is_ours or self._has_failed:
            for exception in event.get("exception", {}).get("values", ()):
                exception["mechanism"] = {**(exception.get("mechanism") or {}), "handled": False}

        # When an attempt fails, its step has already ended. So find the step by its error.
        step = logs.fields().get("run_step")
        if error is not None:
            self._sent.append(error)
            steps = {id(step_error): name for step_error, name in self.failed_steps.copy()}
            step = step or next(filter(None, map(steps.get, map(id, causes_of(error)))), None)
        if step:
            event.setdefault("tags", {})["run_step"] = step
        return event

    def fail(self, error: Exception) -> None:
        """Send the error of the attempt, unless the program or the log has sent it."""
        self._has_failed = True
        if all(sent_error is not error for sent_error in self._sent.copy()):
            sentry_sdk.capture_exception(error)

    def clear(self) -> None:
        """Forget the errors, whose frames refer to this object."""
        self.failed_steps.clear()
        self._sent.clear()


_events: ContextVar[_Events] = ContextVar("ritornello_sentry")
