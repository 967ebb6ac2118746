"""Does `def` steps of `async def` functions in threads.

A thread cannot be interrupted. So whoever cancels such a step waits until it has ended, and so does
the next activation of its run in this process. The limit of threads is for each run, so that no run
waits for another. Threads are optional, because a `def` step may use objects of the event loop.
"""

import asyncio
import inspect
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from contextvars import copy_context
from functools import cache, partial
from typing import Any

from ritornello.sessions.session_base import HeldSession
from ritornello.workers.left_threads import thread_calls

THREADS_PER_RUN = 16  # each may have a connection to a database

_Ended = tuple[Any, BaseException | None]  # futures cannot hold all errors, such as StopIteration


@cache
def pool() -> ThreadPoolExecutor:
    """A pool with as many threads as steps need. Steps reuse the threads and their connections."""
    return ThreadPoolExecutor(sys.maxsize, "ritornello-def-step")


def release_threads() -> None:
    """Let the threads end when they are idle. Later steps get new ones."""
    pool.cache_clear()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=release_threads)


def may_block(call: Callable[..., Any]) -> bool:
    """Whether a step is neither an `async def`, nor wraps one."""
    while isinstance(call, partial):
        call = call.func
    written = call, inspect.unwrap(call), type(call).__call__
    return not any(map(inspect.iscoroutinefunction, written))


class InThread:
    """One try of a step in a thread."""

    def __init__(self, call: Callable[[], Any], hooks: AbstractContextManager[None]) -> None:
        self.thread: int | None = None  # the thread's id, while it does the step
        self._call = call
        self._hooks = hooks
        self._loop = asyncio.get_running_loop()
        self._ended: _Ended = None, None
        self._is_cancelled = False
        self._awaiting: asyncio.Task[Any] | None = None

    async def result(
        self, sessions: Sequence[HeldSession], if_cancelled: Callable[[], None] | None = None
    ) -> Any:  # noqa: ANN401 - any result
        """Do the step. Even if the task is cancelled, returns only when the thread has ended."""
        job: Future[None] = Future()
        try:
            pool().submit(copy_context().run, self._work, job)
        except RuntimeError:  # no more threads: the pool must not do the step later
            if job.cancel():
                raise

        thread_calls.add(sessions, job)

        # A thread cannot be interrupted. So a cancellation is raised only after the step's end.
        done = asyncio.wrap_future(job)
        cancel = None
        try:
            while not done.done():
                try:
                    await asyncio.wait([done])
                except asyncio.CancelledError as error:
                    if not job.cancel() and cancel is None and if_cancelled is not None:
                        if_cancelled()
                    cancel = error
                    self._is_cancelled = True
                    if self._awaiting is not None:
                        self._awaiting.cancel()
        finally:
            thread_calls.discard(sessions, job)

        answer, failure = self._ended
        self._ended = None, None
        failure = cancel or failure
        if failure is not None:
            raise failure
        return answer

    def _work(self, job: Future[None]) -> None:
        if not job.set_running_or_notify_cancel():
            return

        self.thread = threading.get_ident()
        try:
            with self._hooks:
                answer = self._call()
                if inspect.isawaitable(answer):  # a step such as `lambda: client.get(url)`
                    waiting = asyncio.run_coroutine_threadsafe(self._await(answer), self._loop)
                    answer, error = waiting.result()
                    if error is not None:
                        raise error  # noqa: TRY301 - the hooks must see the error
            self._ended = answer, None
        except BaseException as error:  # noqa: BLE001 - a step may raise anything
            self._ended = None, error

        self.thread = None
        job.set_result(None)

    async def _await(self, awaitable: Awaitable[Any]) -> _Ended:
        task = asyncio.current_task()
        self._awaiting = task
        if self._is_cancelled and task is not None:
            task.cancel()
        try:
            return await awaitable, None
        except BaseException as error:  # noqa: BLE001 - a step may raise anything
            return None, error
