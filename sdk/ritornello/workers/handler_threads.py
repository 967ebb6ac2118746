"""Tracks the calls that `async def` handlers pass to executors, as with `asyncio.to_thread`.

A cancellation ends the wait for such a call, but not its thread. So a cancelled job waits for its
calls before it frees its key and its group's slot.
"""

import asyncio
import gc
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from functools import cached_property, partial
from typing import Any

from ritornello.sessions.session_base import HeldSession
from ritornello.workers.hung_threads import HungThreads
from ritornello.workers.left_threads import thread_calls
from ritornello.workers.tracebacks import exit_error

Call = Callable[..., object]
RunInExecutor = Callable[..., asyncio.Future[Any]]


class OwnThreads:
    """Replaces the loop's default executor in one attempt of a handler that has a timeout.

    The default executor has few threads. Each retry of a session that hangs would take one more,
    until all handlers time out. Here, an abandoned call counts as a hung thread instead.
    """

    def __init__(self, pool: Callable[[], Executor], threads_max: int, hung: HungThreads) -> None:
        self._pool = pool
        self._slots = asyncio.Semaphore(threads_max)
        self._hung = hung

    async def run(self, call: Call) -> object:
        async with self._slots:
            job = self._pool().submit(call)
            try:
                return await asyncio.wrap_future(job)
            except SystemExit as error:  # it would stop the event loop
                raise exit_error(error, "a handler") from error
            finally:
                if not job.done() and not job.cancel():
                    self._hung.add(job)
                    job.add_done_callback(self._hung.discard)


class HandlerThreads:
    """The unfinished calls of one attempt."""

    own: OwnThreads | None = None

    def __init__(self, sessions: Sequence[HeldSession]) -> None:
        self._sessions = sessions

    @cached_property
    def _jobs(self) -> set[Future[Any]]:
        return set()  # few attempts need it

    def start(
        self, run_in_executor: RunInExecutor, executor: Executor | None, call: Call, *args: object
    ) -> asyncio.Future[Any]:
        """Like the loop's `run_in_executor`."""
        if executor is not None:
            job = executor.submit(call, *args)
            answer = asyncio.wrap_future(job)
        else:
            # The loop hides the future of its default executor, so `job` mirrors that future.
            job = Future()
            work = partial(_call_unless_cancelled, job, call, *args)
            if self.own is None:
                answer = run_in_executor(None, work)
            else:
                answer = asyncio.create_task(self.own.run(work))
            answer.add_done_callback(lambda _: job.cancel())

        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)
        thread_calls.add(self._sessions, job)
        job.add_done_callback(partial(thread_calls.discard, self._sessions))
        return answer

    async def wait(self) -> None:
        """Return when the calls have ended, with or without an error."""
        await asyncio.gather(*map(asyncio.wrap_future, [*self._jobs]), return_exceptions=True)


handler_threads: ContextVar[HandlerThreads] = ContextVar("ritornello_handler_threads")


def watch_executors(loop: asyncio.AbstractEventLoop) -> None:
    """Replace the loop's `run_in_executor`, once. Outside of handlers, it works as before."""
    if "_ritornello_executors" in vars(loop):
        return
    original = loop.run_in_executor

    def run_in_executor(executor: Executor | None, func: Call, *args: object) -> object:
        threads = handler_threads.get(None)
        if threads is None:
            return original(executor, func, *args)
        if executor is None and threads.own is None:
            executor = _default_interpreter_pool(loop)
        return threads.start(original, executor, func, *args)

    vars(loop).update(run_in_executor=run_in_executor, _ritornello_executors=True)


def _default_interpreter_pool(loop: asyncio.AbstractEventLoop) -> Executor | None:
    """A mirrored future cannot enter another interpreter, so calls go to such a pool directly."""
    module = sys.modules.get("concurrent.futures.interpreter")  # loaded on first use
    if module is None:
        return None

    # uvloop has no attribute for its default executor, and refers to no other executor.
    has_attribute = isinstance(loop, asyncio.BaseEventLoop)
    held = [vars(loop)["_default_executor"]] if has_attribute else gc.get_referents(loop)
    pools = (value for value in held if isinstance(value, module.InterpreterPoolExecutor))
    return next(pools, None)


def _call_unless_cancelled(job: Future[object], call: Call, *args: object) -> object:
    if not job.set_running_or_notify_cancel():
        return None
    try:
        return call(*args)
    finally:
        job.set_result(None)
