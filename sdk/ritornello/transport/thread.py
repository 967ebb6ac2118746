"""The client's own thread with its event loop."""

import asyncio
import contextlib
import signal
import sys
import threading
from asyncio import _get_running_loop, _set_running_loop
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future, InvalidStateError
from functools import cache, partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from ritornello.common import forks
from ritornello.common.log import Log
from ritornello.errors import ClientClosed
from ritornello.transport.mailbox import Mailbox

T = TypeVar("T")

_log = Log("ritornello")

_STOP_S = 10.0
_TLS_CLOSE_S = 0.02


def new_loop() -> asyncio.AbstractEventLoop:
    """Create a uvloop loop if the program runs on uvloop, or else a loop of the program's policy.

    Do not use uvloop just because it is installed: under gevent it blocks the whole program, and a
    forked child process crashes at its end.
    """
    try:
        running = asyncio.get_running_loop()
    except RuntimeError:
        return asyncio.new_event_loop()
    if _is_gevent():
        # gevent runs all threads in one OS thread, where asyncio allows only one running loop.
        raise RuntimeError(
            "under gevent, a client cannot open inside asyncio: use ritornello.sync, and define "
            "all handlers and functions with `def`, not `async def`"
        )
    if type(running).__module__.partition(".")[0] != "uvloop":
        return asyncio.new_event_loop()
    import uvloop  # noqa: PLC0415 - it is imported already

    return uvloop.new_event_loop()


def _is_gevent() -> bool:
    gevent = sys.modules.get("gevent.monkey")
    return gevent is not None and gevent.is_module_patched("threading")


@cache
def _hidden_loops(_hub: object) -> WeakKeyDictionary[object, asyncio.AbstractEventLoop | None]:
    """The greenlets whose running loop no other greenlet of this hub of gevent can see."""
    hidden = WeakKeyDictionary[object, asyncio.AbstractEventLoop | None]()

    def on_switch(event: str, greenlets: tuple[object, object]) -> None:
        for greenlet in greenlets:
            if greenlet in hidden:
                visible_loop, hidden[greenlet] = hidden[greenlet], _get_running_loop()
                _set_running_loop(visible_loop)
        if earlier_tracer is not None:
            earlier_tracer(event, greenlets)

    earlier_tracer = sys.modules["greenlet"].settrace(on_switch)
    return hidden


@contextlib.contextmanager
def _same_wakeup() -> Iterator[None]:
    """Let signals wake the same event loop as before.

    On Windows, signals only wake the last loop that was created in the main thread. Without this,
    Ctrl-C would not reach the program's own loop.
    """
    if sys.platform == "win32" and threading.current_thread() is threading.main_thread():
        wakeup_fd = signal.set_wakeup_fd(-1)
        try:
            yield
        finally:
            signal.set_wakeup_fd(wakeup_fd)
    else:
        yield


async def run_in_thread(call: Callable[[], T]) -> T:
    """Make a blocking call in a thread of its own, which does not delay process exit."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        try:
            settle = partial(future.set_result, call())
        except Exception as error:  # noqa: BLE001 - raised in the caller
            settle = partial(future.set_exception, error)
        except BaseException as error:  # noqa: BLE001 - unwrapped, this error would end the loop
            settle = partial(future.set_exception, RuntimeError(f"{type(error).__name__}: {error}"))
        with contextlib.suppress(RuntimeError):  # the loop may be closed by now
            loop.call_soon_threadsafe(lambda: None if future.done() else settle())

    threading.Thread(target=run, name="ritornello-blocking-call", daemon=True).start()
    return await future


class CoreThread:
    """A thread that runs an event loop until it is stopped, or the loop fails."""

    def __init__(
        self,
        name: str,
        last: Callable[[], Coroutine[Any, Any, None]] | None = None,
        *,
        has_tls: bool = False,
    ) -> None:
        """`last` runs at the end, even after a failure."""
        self.loop: asyncio.AbstractEventLoop
        self.mailbox: Mailbox
        self._last = last
        self._has_tls = has_tls
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._is_stopped = False
        self._waiting: set[Future[Any]] = set()
        # Only the loop's thread refers to tasks. If a caller's thread freed a task, the task's
        # finalizer could swallow Ctrl-C.
        self._tasks: dict[Future[Any], asyncio.Task[Any]] = {}

    def start(self) -> None:
        """Create the loop just before the thread, so that no fork can share the loop."""
        forks.warn_in_master()
        with _same_wakeup():
            self.loop = new_loop()
        self.mailbox = Mailbox(self.loop)
        self._thread.start()

    def _run(self) -> None:
        if _is_gevent():  # Django refuses all queries while it sees a running loop
            gevent = sys.modules["gevent"]
            _hidden_loops(gevent.get_hub())[gevent.getcurrent()] = None

        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
        except BaseException:  # noqa: BLE001 - a bug or an interrupt
            _log.exception(
                "the client's thread ended unexpectedly; the client is closed",
                extra={"code": "internal_error"},
            )

        self._is_stopped = True
        try:
            self._end_tasks()
        except BaseException:  # noqa: BLE001 - callers still need an answer
            _log.exception(
                "the client's thread failed to end its tasks", extra={"code": "internal_error"}
            )
        finally:
            self.mailbox.close()
            self.loop.close()
            self._fail_waiting()

    def _end_tasks(self) -> None:
        """Run `last`, and cancel the remaining tasks."""
        if self._last is not None:
            self.loop.run_until_complete(self._last())
        tasks = asyncio.all_tasks(self.loop)
        for task in tasks:
            task.cancel()
        if tasks:
            self.loop.run_until_complete(asyncio.wait(tasks))
        # Connections need a few more iterations of the loop to close. TLS also needs an answer.
        self.loop.run_until_complete(asyncio.sleep(_TLS_CLOSE_S if self._has_tls else 0))

    def _fail_waiting(self) -> None:
        """Fail the calls that the loop did not start before it stopped."""
        for future in list(self._waiting):
            with contextlib.suppress(InvalidStateError):
                future.set_exception(ClientClosed("the client was closed"))

    def run(self, call: Callable[[], Awaitable[T]]) -> Future[T]:
        """Await a call in the loop. Raises `ClientClosed`. Cancel the future to cancel the call.

        `call` is not a coroutine object, because after Ctrl-C that object might never be awaited.
        """
        future: Future[T] = Future()
        future.add_done_callback(self._on_future_done)
        try:
            self._waiting.add(future)  # before the check, so that `_fail_waiting` cannot miss it
            if not self._is_stopped:
                self.loop.call_soon_threadsafe(self._begin, call, future)
                return future
        except BaseException as error:
            # A closed loop raises RuntimeError, which becomes `ClientClosed` below.
            if not (isinstance(error, RuntimeError) and self._is_stopped):
                future.cancel()
                raise
        future.cancel()
        raise ClientClosed("the client is closed")

    def _begin(self, call: Callable[[], Awaitable[T]], future: Future[T]) -> None:
        if self._is_stopped or future.cancelled():
            return

        async def run() -> T:
            return await call()

        self._tasks[future] = self.loop.create_task(run())
        self._tasks[future].add_done_callback(partial(self._report, future))

    def _report(self, future: Future[T], task: asyncio.Task[T]) -> None:
        del self._tasks[future]
        error = None if task.cancelled() else task.exception()
        if task.cancelled():
            future.cancel()
        if not future.set_running_or_notify_cancel():
            return
        if error is None:
            future.set_result(task.result())
        else:
            future.set_exception(error)

    def _on_future_done(self, future: Future[Any]) -> None:
        self._waiting.discard(future)
        if future.cancelled():
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(self._cancel, future)

    def _cancel(self, future: Future[Any]) -> None:
        if future in self._tasks:
            self._tasks[future].cancel()

    def end(self) -> None:
        """Tell the thread to end, without waiting for it."""
        if not self._is_stopped:
            self._is_stopped = True
            with contextlib.suppress(RuntimeError):  # the loop has failed, and is closed
                self.loop.call_soon_threadsafe(self.loop.stop)

    def stop(self) -> None:
        """End the thread, and wait for it. Call this from another thread."""
        self.end()
        forks.join(self._thread, _STOP_S)
