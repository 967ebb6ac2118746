"""Runs the calls of a batch handler on the program's event loop, or in threads."""

import asyncio
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from typing import Any

_Job = tuple[Callable[[], Any], Context, Future[None]]


class LoopRunner:
    """Runs each call in a task. Any thread can use it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._tasks: dict[Future[None], asyncio.Task[None]] = {}

    def start(self, call: Callable[[], Any], context: Context, ended: Future[None]) -> None:
        """Start a call, which must raise no errors. Raises RuntimeError if the loop is closed."""

        def on_done(_: object) -> None:
            del self._tasks[ended]
            ended.set_result(None)

        def create_task() -> None:
            task = self._loop.create_task(call(), name="ritornello-batch", context=context)
            self._tasks[ended] = task
            task.add_done_callback(on_done)

        self._loop.call_soon_threadsafe(create_task)

    def cancel(self, ended: Future[None]) -> bool:
        """Cancel a call. Returns whether it may end because of that."""

        def cancel_task() -> None:
            if ended in self._tasks:
                self._tasks[ended].cancel()

        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(cancel_task)
        return True

    def close(self) -> None:
        """Nothing is left when the tasks have ended."""


class ThreadRunner:
    """Like `LoopRunner`, with threads. They are reused, because each may have a connection."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._idle = threading.Semaphore(0)

    def start(self, call: Callable[[], Any], context: Context, ended: Future[None]) -> None:
        """Raises RuntimeError if the system has no more threads."""
        if not self._idle.acquire(blocking=False):
            # Unlike an executor's thread, a daemon lets the program exit if it hangs.
            threading.Thread(target=self._work, name="ritornello-batch", daemon=True).start()
        self._jobs.put((call, context, ended))

    def cancel(self, _ended: Future[None]) -> bool:
        return False

    def close(self) -> None:
        self._jobs.put(None)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            call, context, ended = job
            context.run(call)
            del job, call, context  # an idle thread must not keep the batch in memory
            self._idle.release()
            ended.set_result(None)
        self._jobs.put(None)  # tells the next thread to stop
