"""The worker of an app. While it stops, it lists the sessions and runs that are not finished."""

import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from ritornello import (
    FunctionWorker,
    Handle,
    Middleware,
    Session,
    Store,
    Verdict,
    Worker,
    WorkerOptions,
    sync,
)
from ritornello.app.base import AppBase
from ritornello.app.batch_attempt import around_batch
from ritornello.cli import INTERRUPTED, output
from ritornello.cli.loops import new_loop
from ritornello.cli.main import STATUSES
from ritornello.cli.processes.health import Watch
from ritornello.cli.processes.isolation import SPARE_S, Isolation
from ritornello.cli.processes.main_thread import MainThread
from ritornello.cli.processes.memory import Memory
from ritornello.cli.processes.process_state import ProcessState
from ritornello.cli.processes.shutdown_deadline import ShutdownDeadline
from ritornello.cli.processes.stopping import soon, tell
from ritornello.cli.processes.wording import wording
from ritornello.common.log import Log
from ritornello.sessions.session_base import HeldSession
from ritornello.workers.base import AnyWorker
from ritornello.workers.batches.worker import Batch, BatchWorker
from ritornello.workers.mixed_worker import MixedWorker

_log = Log("ritornello")

_NOT_NOW = Store(0, cause="shutdown")  # not `UNSTARTED`, because it can repeat at once
_NAMED_MAX = 10  # maximum of runs in a list; the others are only counted
BLOCKED_S = 30.0  # if hung threads block a slot for this long, only a restart is likely to help
LONG_S = 2.0  # a run that has lasted this long delays the restart, which might interrupt it
_POLL_S = 0.5
_TOGETHER_S = 0.02  # concurrent handlers that begin within this time share one `restore`


class Runs:
    """Runs handlers and functions, and knows which ones are running."""

    def __init__(
        self,
        app: AppBase,
        options: WorkerOptions,
        name: str,
        watch: Watch,
        isolation: Isolation | None = None,
    ) -> None:
        """`name` is a prefix for all messages."""
        self._isolation = isolation
        self._names = {definition.theme: definition.name for definition in app._parts.work}
        self._grace_s = options.grace_s
        self._name = name
        self._watch = watch

        self._surroundings = ProcessState()
        self._restored_s = 0.0
        self._together_s = _TOGETHER_S if options.concurrency > 1 else 0
        self._memory = Memory()
        self._main_thread = MainThread()

        # The id of the process that hung threads have blocked. A flag would restart its forks too.
        self._blocked_process: int | None = None
        self._busy: dict[HeldSession, float] = {}  # current runs, and when they began
        self._batches: dict[Batch, float] = {}  # likewise, the calls of batch handlers
        self._batch_workers: list[BatchWorker] = []
        self._given_back = 0
        self._stop_count = 0  # number of times that `end` was called
        self._skip_grace: Callable[[], object] = _nothing  # ends the wait for runs to finish

        # An isolated run must be killed before it is returned, so leave time for the kill.
        if isolation is not None:
            options = replace(options, grace_s=options.grace_s + 2 * SPARE_S)
        has_loop = any(definition.is_async for definition in app._parts.served)
        self._worker = (app.aio if has_loop else app.sync).worker(options=options)
        self._finish: Callable[[], object] = self._worker.stop
        self._cancel: Callable[[], object] = _interrupt

        self._shutdown_deadline = ShutdownDeadline(app._parts.options.close_s, self._leave)
        # This callback runs before an exit that skips `atexit`.
        self.before_exit: Callable[[], object] = _nothing
        self._status: int | None = None

        watch.why_stuck = self._why_stuck
        if len(app._parts.without_secret) == len(app._parts.served):
            watch.why_useless = "all its functions are sealed, and it has no secret"

    def work(self, make_loop: Callable[[], asyncio.AbstractEventLoop] = new_loop) -> int:
        """Run functions until `end` is called. Returns the exit status."""
        if isinstance(self._worker, sync.FunctionWorker):
            self._worker._prepare = self._prepare
            with suppress(KeyboardInterrupt), self._exit_on_error():
                self._worker.run()
        else:
            with (
                suppress(asyncio.CancelledError),
                asyncio.Runner(loop_factory=make_loop) as runner,
                self._exit_on_error(),
            ):
                _run_to_end(runner.get_loop(), self._work(self._worker), self._main_thread)

        self._finish = _nothing
        self._cancel = _nothing
        self._hurry_if_blocked()
        return self._report()

    @property
    def needs_restart(self) -> bool:
        """Whether the worker has stopped only because of its hung threads."""
        return self._blocked_process == os.getpid() and not self._stop_count

    def _stop_when_blocked(self, worker: AnyWorker) -> None:
        while worker._hung.blocked_s < BLOCKED_S or self._has_long_run():
            time.sleep(_POLL_S)

        if not worker._is_stopping:
            self._blocked_process = os.getpid()
            self._shutdown_deadline.stop_within(self._grace_s)
            self._finish()
            _log.error(
                "this worker %s after its current %s, to end %d threads that hang%s",
                "exits" if sys.platform == "win32" else "restarts",
                wording.runs,
                len(worker._hung),
                "" if sys.platform == "win32" else ". The restart kills its subprocesses",
                extra={"code": "worker_restarting"},
            )

    def _has_long_run(self) -> bool:
        """Whether a long run delays the restart.

        Without the delay, a run that needs more than the grace period might never end.
        """
        since_s = time.monotonic() - LONG_S
        for batch, begun_s in self._batches.copy().items():
            if begun_s < since_s and not batch.is_overdue:
                return True
        long_runs = (session for session, begun_s in self._busy.copy().items() if begun_s < since_s)
        return any(not session.is_lost and session._core_held.stay is None for session in long_runs)

    def _hurry_if_blocked(self) -> None:
        """Force a needed restart, because Python would wait for the hung threads at exit.

        Call this when the runs have ended.
        """
        if self.needs_restart:
            self._shutdown_deadline.stop_within(0)

    def _report(self) -> int:
        """Say once how many runs are unfinished. Returns the exit status."""
        if self._status is None:
            # Runs that are still in `_busy` are in steps that cannot be stopped.
            left = [*self._busy.copy()]
            if self.needs_restart:
                # Overdue runs have failed already.
                left = [session for session in left if not session.is_overdue]
            of_batches = sum(batch_worker.given_back for batch_worker in self._batch_workers)
            given_back = max(
                self._given_back + len(left) + of_batches, self._shutdown_deadline.returned
            )
            self._status = INTERRUPTED if given_back else int(self.needs_restart)
            if given_back:
                what = f"unfinished {wording.runs}, returned for other workers"
                tell(f"{self._name}{what}: {given_back}")
        return self._status

    def _leave(self) -> None:
        """End the process, because it has not ended by itself in time."""
        status = self._report()
        tell(
            f"{self._name}exiting without waiting for the {wording.steps} and threads that "
            "still run"
        )
        with suppress(OSError, ValueError):  # the stream is closed
            sys.stdout.flush()
        self.before_exit()
        os._exit(status)

    async def _work(self, worker: FunctionWorker) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - narrows the type
        self._finish = partial(soon, loop, worker.stop)
        self._cancel = partial(soon, loop, task.cancel)
        worker._prepare = self._prepare
        await worker.run()
        self._hurry_if_blocked()

    @contextmanager
    def _exit_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # threads and tasks of steps must not keep the process alive
            self._status = next((status for kind, status in STATUSES if isinstance(error, kind)), 1)
            self._shutdown_deadline.stop_within(0)
            raise

    def _why_stuck(self) -> str:
        """Why this process is stuck; empty if it is not. Called in another thread."""
        # Only runs on the event loop count, because the worker replaces threads that hang.
        busy = [session for session in self._busy.copy() if not isinstance(session, sync.Session)]
        busy = [session for session in busy if session._core_held.stay is None]
        batches = [
            batch for batch in self._batches.copy() if isinstance(batch.sessions[0], Session)
        ]
        overdue = [session.is_overdue for session in busy] + [batch.is_overdue for batch in batches]
        # A single step can block the event loop.
        if overdue and all(overdue):
            if not wording.has_functions:
                return "all handlers hang, and have exceeded their timeout"
            return "all runs hang in steps that have exceeded their function's timeout"
        return ""

    def _prepare(self, worker: AnyWorker) -> None:
        if self._isolation is not None:
            worker._lanes.clear()  # all work shares the process's only slot
            _add_middleware(worker, self._isolate_async, self._isolate_sync)
        _add_middleware(worker, self._track_async, self._track_sync)
        around_batch.set(self._track_batch)
        self._batch_workers = worker._batch_workers
        self._skip_grace = worker._skip_grace
        self._watch.worker = worker
        self._shutdown_deadline.worker = worker

        if self._isolation is not None:
            self._isolation.begin(worker)
            threads = worker.threads if isinstance(worker, MixedWorker) else worker
            if isinstance(threads, sync.Worker):
                self._main_thread.serve(worker)
                threads.middleware(self._main_thread.middleware)

        worker._hung.will_restart = True
        threading.Thread(target=self._stop_when_blocked, args=(worker,), daemon=True).start()

    def end(self, times: int) -> None:
        """Stop: first let runs finish, then return them, then exit at once. For signal handlers."""
        if times <= self._stop_count:
            return
        self._stop_count = times
        self._watch.is_stopping = True

        match times:
            case 2 if self._isolation is not None and self._isolation.is_busy:
                self._isolation.stop_s = 0
                self._shutdown_deadline.stop_within(0)
                self._finish()
            case 1:
                self._shutdown_deadline.stop_within(self._grace_s)
                self._finish()  # this comes first, because a second signal may interrupt `tell`
                busy = self._busy.copy()
                if self._batches or any(session._core_held.stay is None for session in busy):
                    tell(
                        f"{self._name}waiting up to {self._grace_s:g} s for {self._describe_runs()}"
                    )
            case 2:
                self._shutdown_deadline.stop_within(0)
                self._skip_grace()
                self._cancel()
            case _:
                os._exit(INTERRUPTED)

    def _describe_runs(self) -> str:
        """The current runs and how long they have run, the oldest first."""
        now_s = time.monotonic()
        current: list[tuple[HeldSession | Batch, float]] = [*self._busy.copy().items()]
        current += self._batches.copy().items()
        oldest_first = sorted(current, key=lambda entry: entry[1])
        labels = [
            f"{self._label_of(work)} (for {now_s - begun_s:.0f} s)"
            for work, begun_s in oldest_first[:_NAMED_MAX]
        ]
        more = [f"{len(oldest_first) - _NAMED_MAX} more"] if len(oldest_first) > _NAMED_MAX else []
        return ", ".join(labels + more)

    def _label_of(self, work: HeldSession | Batch) -> str:
        if isinstance(work, Batch):
            return work.label
        return f"{self._names[work.theme]} {output.plain(work.key or work.id)}"

    @contextmanager
    def _track_batch(self, batch: Batch) -> Iterator[None]:
        self._surroundings.restore(self._busy, self._batches)
        self._batches[batch] = time.monotonic()
        try:
            yield
        except Exception:
            self._memory.release_soon()
            raise
        finally:
            del self._batches[batch]

    # These two use no context manager, which would slow down short handlers.

    async def _track_async(self, session: Session, handle: Handle) -> Verdict | None:
        self._on_begin(session)
        try:
            return await handle(session)
        except BaseException as error:
            self._on_error(session, error)
            raise
        finally:
            del self._busy[session]

    def _track_sync(self, session: sync.Session, handle: sync.Handle) -> Verdict | None:
        self._on_begin(session)
        try:
            return handle(session)
        except BaseException as error:
            self._on_error(session, error)
            raise
        finally:
            del self._busy[session]

    def _on_begin(self, session: HeldSession) -> None:
        now_s = time.monotonic()
        if not session._has_handler or now_s - self._restored_s >= self._together_s:
            self._restored_s = now_s
            self._surroundings.restore(self._busy, self._batches)
        self._busy[session] = now_s

    def _on_error(self, session: HeldSession, error: BaseException) -> None:
        if isinstance(error, KeyboardInterrupt):  # not Ctrl-C, which the command handles itself
            caller = "handler" if session._has_handler else "function"
            raise RuntimeError(f"a {caller} must not raise KeyboardInterrupt") from error  # noqa: TRY004
        if isinstance(error, Exception):
            self._memory.release_soon()
        elif isinstance(error, asyncio.CancelledError) and not session.is_lost:
            # A cancelled job, or a handler that awaits a cancelled task, raises this error too.
            self._given_back += session._core_held.is_told_to_stop

    @contextmanager
    def _alone(self, session: HeldSession) -> Iterator[bool]:
        """Yields False if the isolated process has another run."""
        assert self._isolation is not None  # noqa: S101 - narrows the type
        try:
            with self._isolation.holding(session) as is_alone:
                yield is_alone
        finally:
            if self._isolation.is_spent:
                self._shutdown_deadline.stop_within(self._grace_s)
                self._finish()

    async def _isolate_async(self, session: Session, handle: Handle) -> Verdict | None:
        with self._alone(session) as is_alone:
            return await handle(session) if is_alone else _NOT_NOW

    def _isolate_sync(self, session: sync.Session, handle: sync.Handle) -> Verdict | None:
        with self._alone(session) as is_alone:
            return handle(session) if is_alone else _NOT_NOW


def _add_middleware(worker: AnyWorker, for_loop: Middleware, for_threads: sync.Middleware) -> None:
    worker.middleware(for_loop if isinstance(worker, Worker) else for_threads)
    if isinstance(worker, MixedWorker):
        worker.threads.middleware(for_threads)


def _run_to_end(
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, None], main_thread: MainThread
) -> None:
    """Run a task, even if `sys.exit` or KeyboardInterrupt in another task stops the loop.

    Whoever awaits the other task gets its error. Ctrl-C raises no error here, because the command
    handles the signal. `main_thread` stops the loop too, for each of its runs.
    """
    task = loop.create_task(work)
    ended = threading.Event()

    def end(_: object) -> None:
        ended.set()
        loop.stop()

    task.add_done_callback(end)
    while not ended.is_set():
        try:
            main_thread.do_jobs()
            loop.run_forever()
        except (SystemExit, KeyboardInterrupt) as error:
            _log.warning(
                "a task or callback raised %r; the worker continues",
                error,
                extra={"code": "exit_ignored"},
            )
    task.result()


def _interrupt() -> None:
    raise KeyboardInterrupt


def _nothing() -> None:
    pass
