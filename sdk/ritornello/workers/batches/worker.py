"""Starts the calls of one batch handler, gives their verdicts, and stops with its worker.

Only the handler runs in the program's loop or thread. All the rest runs in the core's thread.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from ritornello import limits
from ritornello.common.clock import awake_s, now_s
from ritornello.common.log import Log
from ritornello.errors import RitornelloError
from ritornello.runs.lines import one_line
from ritornello.sessions.bridge import LoopBridge, ThreadBridge
from ritornello.sessions.session import Session
from ritornello.sessions.session_base import TOLD_TO_STOP, HeldSession
from ritornello.sessions.sync_session import Session as SyncSession
from ritornello.transport.core import Core, Intake
from ritornello.transport.kept_out import has_lost_worker
from ritornello.transport.requests import FOREVER, Request
from ritornello.transport.slots import Arrival
from ritornello.verdicts import Verdict
from ritornello.workers.batches.collector import Batching, Collector
from ritornello.workers.batches.runners import LoopRunner, ThreadRunner
from ritornello.workers.handler_threads import HandlerThreads, handler_threads
from ritornello.workers.left_threads import thread_calls, wait_for_left
from ritornello.workers.postponing import check_group_pause
from ritornello.workers.tracebacks import drop_frames, hide_ours

if TYPE_CHECKING:
    from ritornello.workers.base import AnyWorker

_log = Log("ritornello.worker")

_CANCEL_S = 1.0  # a call counts as hung if it still runs this long after its timeout


@dataclass(eq=False)
class Batch:
    """One call. The handler's wrapper sets `verdicts` and `error`."""

    sessions: list[HeldSession]
    verdicts: dict[HeldSession, Verdict] = field(default_factory=dict)
    error: Exception | None = None  # fails the sessions without a verdict
    begun_s: float = field(default_factory=now_s)
    is_overdue: bool = False
    is_stopped: bool = False  # the worker has stopped, and its grace period is over
    ended: Future[None] = field(default_factory=Future)  # the handler no longer runs

    @property
    def label(self) -> str:
        """Describes the batch in the log."""
        first = self.sessions[0]
        if len(self.sessions) == 1:
            return first._log_label
        return f"a batch of {len(self.sessions)} sessions of {first.theme_name or first.theme}"


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchHandler:
    """What a worker needs to know of a batch handler."""

    theme: int
    call: Callable[[Batch], Any]  # it raises no errors
    is_async: bool
    batching: Batching
    concurrency: int | None  # calls at a time; None: the worker's option
    timeout_s: Callable[[], float | None]  # a redefinition can change it


class BatchWorker:
    """The part of a worker that serves one batch handler."""

    def __init__(self, owner: AnyWorker, core: Core, handler: BatchHandler) -> None:
        """For an `async def` handler, call this in its event loop."""
        self._owner = owner
        self._core = core
        self._handler = handler
        self._runner = (
            LoopRunner(asyncio.get_running_loop()) if handler.is_async else ThreadRunner()
        )
        self._bridge = LoopBridge(core) if handler.is_async else ThreadBridge(core)
        self._session_class = Session if handler.is_async else SyncSession

        # The client limits its pending requests, and each session needs one for its verdict.
        fitting = max(limits.COUNT_MAX // handler.batching.size, 1)
        self.calls_max = min(handler.concurrency or owner._options.concurrency, fitting)
        self.batches: set[Batch] = set()  # those whose handlers run, and are not hung
        self.given_back = 0  # sessions whose handlers did not finish when the worker stopped
        self._calls: set[asyncio.Task[None]] = set()  # until their verdicts are answered
        self._collecting: asyncio.Task[None] | None = None
        self.intake: Intake
        self._collector: Collector

    @property
    def calls_active(self) -> int:
        """How many of `calls_max` are in use. Any thread can read this."""
        return min(len(self._calls) + self._owner._hung.blocked, self.calls_max)

    # Start and stop. The worker calls these methods in this order, in any thread.

    def connect(self) -> None:
        """Open the connection. Not in the core's thread."""
        owner = self._owner
        self.intake = self._core.intake(
            _never_called, owner._on_refused, owner._worker_id, lambda: owner._is_stopping
        )
        self._collector = Collector(
            self.intake,
            self._handler.theme,
            self._handler.batching,
            count_free_calls=self._count_free_calls,
            start_call=self._start_call,
        )

    def begin(self) -> None:
        """Request sessions. A second call has no effect."""
        self._core.post(self._begin, None)

    def drain(self, grace_s: float) -> Future[None]:
        """Accept no more sessions, and wait up to `grace_s` for the calls."""

        async def drain() -> None:
            if self._collecting is not None:
                self._collecting.cancel()
            self.intake.consumer.unsubscribe()
            if self._calls:
                await asyncio.wait(self._calls, timeout=grace_s)

        return self._core.run(drain)

    def close(self) -> Future[None]:
        """Cancel the remaining calls, return their sessions, and disconnect."""
        return self._core.run(self._close)

    def _begin(self, _: None) -> None:
        if self._collecting is None and not self._owner._is_stopping:
            self._collecting = asyncio.create_task(self._collector.run())
            self.intake.subscribe((self._handler.theme,), 0)

    async def _close(self) -> None:
        close_s = self._core.options.close_s
        unfinished = [*self.batches]
        for batch in unfinished:
            batch.is_stopped = True
            for session in batch.sessions:
                session._core_held.is_told_to_stop = self._handler.is_async
            self.given_back += sum(session.is_held for session in batch.sessions)
        if unfinished:
            _log.warning(
                "%d batches did not finish: their sessions are returned",
                len(unfinished),
                extra={"code": "grace_period_expired"},
            )

        if [batch for batch in unfinished if self._runner.cancel(batch.ended)]:
            await asyncio.wait(self._calls, timeout=close_s)
        for batch in unfinished:
            self._give_back(batch)
        self._runner.close()
        await asyncio.wrap_future(self.intake.close(close_s))

    def _give_back(self, batch: Batch) -> None:
        for session in batch.sessions:
            self.intake.consumer.give_back(session._core_held, TOLD_TO_STOP)

    # Calls

    def _count_free_calls(self) -> int:
        if self._owner._is_stopping:
            return 0
        return self.calls_max - len(self._calls) - self._owner._hung.blocked

    def _start_call(self, arrivals: list[Arrival]) -> None:
        task = asyncio.create_task(self._call(arrivals))
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        task.add_done_callback(lambda _: self._collector.wake())

    async def _call(self, arrivals: list[Arrival]) -> None:
        consumer = self.intake.consumer
        first = arrivals[0].held
        is_risky = has_lost_worker(arrivals[0].view)
        async with self._collector.without_pushes(first) if is_risky else nullcontext():
            if sessions := self._open_sessions(await self._confirm(arrivals)):
                batch = Batch(sessions)
                await self._run_handler(batch)
                await self._end(batch)
        consumer.free_slot(first)  # recalls a session that was kept out

    async def _confirm(self, arrivals: list[Arrival]) -> list[Arrival]:
        """Confirm a last attempt, which runs alone. Returns the sessions that may begin."""
        held = arrivals[0].held
        if not held.is_last_attempt or self._owner._is_stopping:
            return arrivals

        fields = {"op": "append", "id": held.id, "epoch": held.epoch, "data": b""}
        request = Request(fields, now_s() + self._core.options.timeout_s, held=(held,))
        try:
            await LoopBridge(self._core).ask(request, held.consumer)
        except RitornelloError:
            held.consumer.give_back(held)
            return []
        return arrivals

    def _open_sessions(self, arrivals: list[Arrival]) -> list[HeldSession]:
        sessions: list[HeldSession] = []
        begun_s = now_s()
        for arrival in arrivals:
            held = arrival.held
            if self._owner._is_stopping or held.is_cancelled or held.is_gone_at(begun_s):
                held.consumer.give_back(held)
            else:
                session = self._session_class(self._bridge, held, arrival.view)
                session._has_handler = True
                sessions.append(session)
        return sessions

    async def _run_handler(self, batch: Batch) -> None:
        """Wait until the handler has ended, or hangs."""
        context = self._owner._new_context()
        context.run(handler_threads.set, HandlerThreads(batch.sessions))
        batch.ended.set_running_or_notify_cancel()  # only the runner may end it
        try:
            await wait_for_left(batch.sessions)
            timeout_s = self._set_time_limits(batch)
            self._runner.start(partial(self._handler.call, batch), context, batch.ended)
        except (TimeoutError, RuntimeError) as error:
            batch.error = error
            return

        thread_calls.add(batch.sessions, batch.ended)
        batch.ended.add_done_callback(partial(thread_calls.discard, batch.sessions))
        ended = asyncio.wrap_future(batch.ended)
        self.batches.add(batch)
        await asyncio.wait((ended,), timeout=timeout_s)
        if not ended.done():
            batch.is_overdue = True
            self.intake.consumer.tick()  # stores the sessions, before the handler can return
            self._runner.cancel(batch.ended)
            await asyncio.wait((ended,), timeout=_CANCEL_S)
        self.batches.discard(batch)

        if not ended.done():
            _log.warning(
                "%s is over its time limit, but blocks and cannot be stopped. Its side effects "
                "may still occur, even during its next attempt",
                batch.label,
                extra={"code": "timeout_not_enforced"},
            )
            self._owner._hung.add(batch)
            ended.add_done_callback(lambda _: self._owner._hung.discard(batch))
            ended.add_done_callback(lambda _: self._collector.wake())

    def _set_time_limits(self, batch: Batch) -> float | None:
        """Returns the time limit of the whole call, if any."""
        options = self._owner._options
        total_s = min(self._handler.timeout_s() or FOREVER, options.handler_timeout_s or FOREVER)
        progress_s = options.progress_s or FOREVER
        if min(total_s, progress_s) < FOREVER:
            for session in batch.sessions:
                session._timeout_ends_s = awake_s() + total_s
                self.intake.consumer.bound(session._core_held, progress_s, total_s)
        return None if total_s == FOREVER else total_s

    async def _end(self, batch: Batch) -> None:
        """Give the verdicts, and wait for their responses."""
        error = TimeoutError() if batch.is_overdue else batch.error
        verdicts = {} if batch.is_overdue else batch.verdicts
        sessions = [session for session in batch.sessions if session.is_held]
        if batch.is_stopped and not verdicts:
            self._give_back(batch)
            return
        self._report(batch, error)

        pending = len(sessions)
        answered = asyncio.Event()

        def on_end(session: HeldSession, refusal: Exception | None) -> None:
            nonlocal pending
            if refusal is not None and not session.is_lost:
                _log.warning(
                    "the verdict of %s failed: %s",
                    session._log_label,
                    one_line(refusal),
                    extra={"code": "verdict_failed"},
                )
            pending -= 1
            if not pending:
                answered.set()

        loop = asyncio.get_running_loop()
        for session in sessions:
            verdict = verdicts.get(session)
            check_group_pause(verdict, session)
            session._core_held.is_detached = True
            session._give_detached(verdict, error, on_end, loop)
        if sessions:
            await answered.wait()
        if error is not None:
            drop_frames(error)

    def _report(self, batch: Batch, error: Exception | None) -> None:
        """Log and count the outcome of a call."""
        first = batch.sessions[0]
        failure = None if error is None else type(error).__qualname__
        if batch.is_overdue:
            _log.warning(
                "handler timed out: %s, attempt %d",
                batch.label,
                first.attempts,
                extra={"code": "batch_timed_out"},
            )
        elif error is not None and not any(session._is_reported for session in batch.sessions):
            hide_ours(error)
            _log.warning(
                "handler failed: %s, attempt %d",
                batch.label,
                first.attempts,
                exc_info=error,
                extra={"code": "handler_failed"},
            )
        self._owner._count_outcome(first, failure)


def _never_called(*_: object) -> None:
    """A batch handler has no slots, so no session starts by itself."""
