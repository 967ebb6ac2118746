"""Runs the `asyncio.to_thread` calls of handlers that have a timeout.

The loop's own pool has only a few threads. Each retry of one session that hangs would take another
of them, until all handlers time out. So these calls use the pool of steps, and an abandoned call
counts among the worker's hung threads.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar

from ritornello.functions.event_loop.thread_steps import THREADS_PER_RUN, pool
from ritornello.workers.hung_threads import HungThreads
from ritornello.workers.tracebacks import exit_error


class HandlerThreads:
    """The threads of one attempt."""

    def __init__(self, hung: HungThreads) -> None:
        self._hung = hung
        self._slots = asyncio.Semaphore(THREADS_PER_RUN)

    async def run(self, call: Callable[..., object], *args: object) -> object:
        async with self._slots:
            job = pool().submit(call, *args)
            try:
                return await asyncio.wrap_future(job)
            except SystemExit as error:  # it would stop the event loop
                raise exit_error(error, "a handler") from error
            finally:
                if not job.done() and not job.cancel():
                    self._hung.add(job)
                    job.add_done_callback(self._hung.discard)


handler_threads: ContextVar[HandlerThreads | None] = ContextVar(
    "ritornello_handler_threads", default=None
)
