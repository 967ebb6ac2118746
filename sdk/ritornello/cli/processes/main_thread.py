"""With `--isolate`: does `def` runs in the main thread, because only it can handle signals.

An event loop pauses meanwhile. To move the loop to another thread would take signals from `async
def` functions.
"""

import asyncio
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue

from ritornello import sync
from ritornello.cli.processes.stopping import soon
from ritornello.runs.records import UNSTARTED
from ritornello.sessions.bridge import POLL_S
from ritornello.verdicts import Store, Verdict
from ritornello.workers.base import AnyWorker

# An error travels as part of the result, because `Future.result` does not raise a falsy exception.
_Ended = tuple[Verdict | None, BaseException | None]


class MainThread:
    """Takes runs from the thread of a worker."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._wake: Callable[[], None]
        self._worker: AnyWorker

    def serve(self, worker: AnyWorker) -> None:
        """Accept a worker's runs. Call this in the main thread.

        A new run stops the main thread's event loop, if it has one. The caller must then call
        `do_jobs`.
        """
        self._worker = worker
        if isinstance(worker, sync.Worker):
            self._wake = partial(worker._call_soon, self.do_jobs)
        else:
            loop = asyncio.get_running_loop()
            self._wake = partial(soon, loop, loop.stop)

    def middleware(self, session: sync.Session, handle: sync.Handle) -> Verdict | None:
        """Let the main thread call the handler, and wait for that."""
        job: Future[_Ended] = Future()
        self._jobs.put(partial(copy_context().run, _do, job, partial(handle, session)))
        self._wake()

        while not wait([job], POLL_S).done:
            # While the worker stops, the main thread may be waiting for this thread.
            if self._worker._is_stopping and job.cancel():
                return Store(0, UNSTARTED, "shutdown")

        verdict, error = job.result()
        if error is not None:
            raise error
        return verdict

    def do_jobs(self) -> None:
        """Do the runs that wait. No event loop may be running."""
        while not self._jobs.empty():
            self._jobs.get()()


def _do(job: Future[_Ended], handle: Callable[[], Verdict | None]) -> None:
    if not job.set_running_or_notify_cancel():
        return
    try:
        with _restoring_signals():
            verdict = handle()
    except BaseException as error:  # noqa: BLE001 - raised in the worker's thread
        job.set_result((None, error))
    else:
        job.set_result((verdict, None))


@contextmanager
def _restoring_signals() -> Iterator[None]:
    """Undo a run's alarms and signal handlers, to protect the worker and later runs."""
    timers = signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF
    # Timers that already run, such as a profiler's, are left alone.
    unused = [timer for timer in timers if not any(signal.getitimer(timer))]
    handlers = {number: signal.getsignal(number) for number in signal.valid_signals()}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())

    try:
        yield
    finally:
        for timer in unused:
            signal.setitimer(timer, 0)
        for number, handler in handlers.items():
            if signal.getsignal(number) is not handler:
                # None: the handler was not set from Python, so Python cannot restore it.
                signal.signal(number, signal.SIG_DFL if handler is None else handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
