"""One call of a batch handler in an app: its payloads, its hooks and its verdicts."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, partial
from operator import is_not
from typing import Any

from ritornello.app.handler_attempt import explain_hang
from ritornello.app.handler_definition import HandlerDefinition
from ritornello.app.handler_errors import ErrorRecorder
from ritornello.app.parts import AppParts
from ritornello.app.payloads import log_invalid, read_payload
from ritornello.common.interruptions import LaterBase, found_in, only_in
from ritornello.common.made_verdicts import watch_verdicts
from ritornello.common.unawaited import refuse_unawaited, refuse_unawaited_async, watch_calls
from ritornello.functions.backend.testing import KILLED, Killed, in_test
from ritornello.functions.hooks import AroundHandler
from ritornello.functions.log import HandledBatch, handled_session
from ritornello.functions.needs import hand_back_for
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Park, Store, Verdict
from ritornello.workers.batches.collector import Batching
from ritornello.workers.batches.worker import Batch, BatchHandler
from ritornello.workers.postponing import store_for
from ritornello.workers.returning import verdict_for
from ritornello.workers.tracebacks import exit_error

_TEST_LINGER_S = 0.05  # it is real time, which a test's clock cannot skip
_ONE_FOR_EACH = "return nothing, one verdict for all, or a list with a result or verdict for each"

around_batch: ContextVar[Callable[[Batch], AbstractContextManager[object]]] = ContextVar(
    "ritornello_around_batch", default=nullcontext
)
"""`ritornello run` tracks the calls with this. Hooks would slow down the app's other handlers."""


def batch_handler_for(
    original: HandlerDefinition, batching: Batching, parts: AppParts, worker_name: str
) -> BatchHandler:
    """Wrap a batch handler for a worker. Each call gets the handler's newest definition."""
    recorder = ErrorRecorder(worker_name)

    async def handle_async(batch: Batch) -> None:
        call = _Call(original.newest, batch, parts, recorder)
        with call.catching(), around_batch.get()(batch):
            if arguments := call.prepare():
                with call.in_hooks():
                    calls = watch_calls()
                    made_verdicts = watch_verdicts()
                    returned = await call.definition.call(*arguments)
                    await refuse_unawaited_async(calls)
                    call.note(returned, made_verdicts)

    # `frames.stack_of_thread` knows this function by its name.
    def handle_sync(batch: Batch) -> None:
        call = _Call(original.newest, batch, parts, recorder)
        with call.catching(), around_batch.get()(batch):
            if arguments := call.prepare():
                with call.in_hooks():
                    calls = watch_calls()
                    made_verdicts = watch_verdicts()
                    returned = call.definition.call(*arguments)
                    refuse_unawaited(calls)
                    call.note(returned, made_verdicts)

    if parts.test_environment is not None:
        batching = batching._replace(linger_s=min(batching.linger_s, _TEST_LINGER_S))
    return BatchHandler(
        theme=original.theme,
        concurrency=original.concurrency,
        call=handle_async if original.is_async else handle_sync,
        is_async=original.is_async,
        batching=batching,
        timeout_s=lambda: original.newest.timeout_s,
    )


class _Call:
    def __init__(
        self, definition: HandlerDefinition, batch: Batch, parts: AppParts, recorder: ErrorRecorder
    ) -> None:
        self.definition = definition
        self._batch = batch
        self._parts = parts
        self._recorder = recorder
        self._sessions: Sequence[HeldSession] = batch.sessions  # those with a valid payload
        # The handler's lists, each with a copy, because it may change them
        self._given: list[tuple[list[Any], list[Any]]] = []
        self._returned: dict[HeldSession, Verdict] = {}  # valid once the hooks have ended

    def prepare(self) -> tuple[list[Any], ...]:
        """The arguments for the handler. Empty if no session has a valid payload."""
        definition = self.definition
        first = self._sessions[0]
        if len(self._sessions) == 1:
            handled_session.set((definition.name, first.id, first.key, first.attempts, None))
        else:
            handled_session.set(HandledBatch(definition.name, len(self._sessions)))

        if (test_environment := self._parts.test_environment) is not None:
            in_test.set(True)
            for session in self._sessions:
                test_environment._begun(session)
        if definition.timeout_s is not None:
            self._explain_hangs()

        if definition.payload_type is None:
            return self._give(self._sessions)

        payloads = []
        valid = []
        invalid: dict[HeldSession, Park] = {}
        for session in self._sessions:
            try:
                payloads.append(read_payload(session, definition.payload_type))
            except Park as parked:
                invalid[session] = Park(parked.reason)
            else:
                valid.append(session)
        self._sessions = valid
        if invalid:
            self._park_invalid(invalid)
        return self._give(valid, payloads) if valid else ()

    def _park_invalid(self, invalid: dict[HeldSession, Park]) -> None:
        """To hooks, the sessions with invalid payloads are one call that has raised `Park`."""
        self._batch.verdicts |= invalid
        sessions = tuple(invalid)
        around = AroundHandler(self._parts.hooks, lambda hook: hook.handling_batch(sessions))
        try:
            around.enter()
            for session, parked in invalid.items():
                log_invalid(session, parked)
        finally:
            around.leave(Park(invalid[sessions[0]].reason))

    def _give(self, *arguments: Sequence[Any]) -> tuple[list[Any], ...]:
        self._given = [([*argument], [*argument]) for argument in arguments]
        return tuple(given for given, _ in self._given)

    def _has_reordered(self) -> bool:
        return any(
            len(given) != len(copy) or any(map(is_not, given, copy)) for given, copy in self._given
        )

    def _explain_hangs(self) -> None:
        task = asyncio.current_task() if self.definition.is_async else None
        thread = threading.get_ident()
        explain = cache(partial(explain_hang, self.definition, self._batch.label, task, thread))
        for session in self._sessions:
            session._core_held.explain = explain

    def note(self, returned: object, made_verdicts: list[object]) -> None:
        """Assign a verdict to each session. Raises ValueError, and the errors of `verdict_for`."""
        sessions = self._sessions
        if returned is None or isinstance(returned, Verdict | LaterBase):
            returned = [returned] * len(sessions)
        elif not isinstance(returned, list | tuple):
            raise ValueError(f"the handler returned {type(returned).__name__}: {_ONE_FOR_EACH}")
        elif self._has_reordered():
            raise ValueError(
                "the handler has changed its list of sessions or payloads, so the order of its "
                "verdicts is unclear: sort or filter a copy, and return the verdicts in the "
                "original order"
            )
        elif len(returned) != len(sessions):
            raise ValueError(
                f"the handler returned {len(returned)} values for {len(sessions)} sessions: "
                f"{_ONE_FOR_EACH}"
            )

        # A dropped verdict raises `Park`, so the batch is split until its session is alone.
        used = set(map(id, returned)) if made_verdicts else ()
        unused = [verdict for verdict in made_verdicts if id(verdict) not in used]
        for session, answer in zip(sessions, returned, strict=True):
            if session.is_held:  # The others were lost, or the handler has ended them.
                verdict = verdict_for(answer, session, unused, self.definition.keeping)
                if verdict is not None:
                    session.verdict = verdict
                    self._returned[session] = verdict

    @contextmanager
    def in_hooks(self) -> Iterator[None]:
        """Surround the handler with the hooks. An error at their end prevents the verdicts."""
        sessions = tuple(self._sessions)
        around = AroundHandler(self._parts.hooks, lambda hook: hook.handling_batch(sessions))
        try:
            around.enter()
            yield
        except BaseException as error:
            around.leave(self._timeout_error() or error)
            raise
        timeout_error = self._timeout_error()
        around.leave(timeout_error, may_refuse=timeout_error is None)
        self._batch.verdicts |= self._returned

    def _timeout_error(self) -> TimeoutError | None:
        if not self._batch.is_overdue:
            return None
        return TimeoutError(f"{self._batch.label} was not done within its time limit")

    @contextmanager
    def catching(self) -> Iterator[None]:
        """Turn each error into verdicts, or into the batch's failure."""
        try:
            yield
        except BaseException as error:  # noqa: BLE001 - the user's code
            if not self._batch.is_overdue and not self._batch.is_stopped:
                self._on_error(error)
        finally:
            for session in self._batch.sessions:
                session._core_held.explain = None

    def _on_error(self, error: BaseException) -> None:
        failure = _as_exception(error)
        for session in self._sessions:
            if not session.is_held or session in self._batch.verdicts:
                continue
            verdict = self._verdict_for(error, session)
            if verdict is not None:
                self._batch.verdicts[session] = verdict
                continue

            self._batch.error = failure
            if failure is not error:
                session._trouble = type(error).__qualname__
            self._recorder.record(failure, session, self.definition)

    def _verdict_for(self, error: BaseException, session: HeldSession) -> Verdict | None:
        """The verdict for an error that is no failure."""
        if parked := only_in(error, Park):
            # It cannot tell which session is bad. So the batch fails, until that session is alone.
            return Park(parked.reason) if len(self._sessions) == 1 else None
        if found_in(error, Killed):
            return Store(0, KILLED, "shutdown")
        if unreachable := hand_back_for(error):
            return unreachable.verdict
        return store_for(error, session)


def _as_exception(error: BaseException) -> Exception:
    """An exit or a cancellation that the worker has not caused is a failure."""
    if isinstance(error, Exception):
        return error
    if isinstance(error, SystemExit):
        failure = exit_error(error, "a handler")
    else:
        failure = RuntimeError(f"a batch handler was interrupted by {type(error).__qualname__}")
    failure.__cause__ = error
    return failure
