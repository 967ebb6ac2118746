"""Passes requests from an event loop or a thread to the core's thread, and the answers back."""

import asyncio
import contextlib
import queue  # no `from queue import`: gevent may replace the classes after this import
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, InvalidStateError
from functools import partial
from typing import Any, TypeVar

from ritornello.errors import LeaseLost, RitornelloError
from ritornello.transport.consumer import Consumer
from ritornello.transport.core import Core
from ritornello.transport.frames import Message
from ritornello.transport.mailbox import Mailbox
from ritornello.transport.requests import Done, Held, Request

T = TypeVar("T")

# Maximum duration of one wait for a lock. CPython can miss an interrupt at the beginning of a wait,
# and then handles it only at the end.
POLL_S = 0.5

_Answer = tuple[asyncio.Future[Message], Request, Message | RitornelloError]


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The event loop that runs in this thread, if there is one."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class LoopBridge:
    """Passes requests from event loops to a core."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self._mailboxes: dict[asyncio.AbstractEventLoop, Mailbox] = {}

    def _mailbox_of(self, loop: asyncio.AbstractEventLoop) -> Mailbox:
        mailbox = self._mailboxes.get(loop)
        if mailbox is None:
            mailbox = Mailbox(loop)
            # Create a new dict, because other threads may be reading the old one.
            open_mailboxes = {
                other_loop: box
                for other_loop, box in self._mailboxes.items()
                if not other_loop.is_closed()
            }
            self._mailboxes = {**open_mailboxes, loop: mailbox}
        return mailbox

    async def ask(self, request: Request, consumer: Consumer | None = None) -> Message:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Message] = loop.create_future()
        mailbox = self._mailboxes.get(loop) or self._mailbox_of(loop)
        settle = self._settle

        def done(
            result: Message | RitornelloError,
            future: asyncio.Future[Message] = future,
            mailbox: Mailbox = mailbox,
        ) -> None:
            try:  # noqa: SIM105 - faster, and this runs for every request
                self.core.reply(mailbox, settle, (future, request, result))
            except RuntimeError:  # the loop is closed
                pass

        request.done = done
        del done

        self.core.ask(request, consumer, loop)
        try:
            return await future
        except asyncio.CancelledError:
            if request.is_kept:
                raise
            self.core.cancel(request, consumer)
            self.core.give_back_all(request)  # the answer may have just arrived
            raise
        finally:
            del future  # breaks the reference cycle of the future, its error and this frame

    async def wait(self, future: Future[T]) -> T:
        return await asyncio.wrap_future(future)

    def _settle(self, answer: _Answer) -> None:
        future, request, reply = answer
        if future.done():  # the caller was cancelled
            self.core.give_back_all(request)
        elif isinstance(reply, Message):
            future.set_result(reply)
        else:
            future.set_exception(reply)

    def watch(self, held: Held, call: Callable[[LeaseLost], None]) -> Callable[[LeaseLost], None]:
        """Call a function in this loop when a session is lost. Returns the watcher."""
        mailbox = self._mailbox_of(asyncio.get_running_loop())

        def lost(loss: LeaseLost) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                mailbox.post(call, loss)

        held.watch(lost)
        return lost


class ThreadBridge:
    """Connects threads with the core. The coroutines block the thread, and use no event loop."""

    def __init__(self, core: Core) -> None:
        self.core = core

    async def ask(self, request: Request, consumer: Consumer | None = None) -> Message:
        """Send a request, and return the answer. Raises `RitornelloError`."""
        answer: queue.SimpleQueue[Message | RitornelloError] = queue.SimpleQueue()
        request.done = answer.put
        try:
            self.core.ask(request, consumer)
            try:
                reply = answer.get(timeout=POLL_S)
            except queue.Empty:
                # The caller may be a signal handler that has interrupted another request while that
                # request was waking the core. So wake the core again.
                self.core.wake()
                reply = _get(answer)
        except BaseException:
            self.core.cancel(request, consumer)
            self.core.give_back_all(request)
            raise

        if isinstance(reply, Message):
            return reply
        raise reply

    async def wait(self, future: Future[T]) -> T:
        """Wait for a future of the core's thread, and cancel it after an interrupt."""
        try:
            while True:
                try:
                    return future.result(POLL_S)
                except TimeoutError:
                    # The future has failed with a TimeoutError, or has finished just now.
                    if future.done():
                        return future.result()
        except BaseException:
            future.cancel()
            raise


Bridge = LoopBridge | ThreadBridge


class Answers:
    """Collects the answers to many requests. A future for each would cost more than its request."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._by_position: dict[int, Message | RitornelloError] = {}
        self._complete: Future[None] = Future()

    def at(self, position: int) -> Done:
        """The callback for one request. Any thread may call it."""
        return partial(self._add, position)

    def _add(self, position: int, answer: Message | RitornelloError) -> None:
        self._by_position[position] = answer
        if len(self._by_position) == self._count:
            with contextlib.suppress(InvalidStateError):  # the caller has left
                self._complete.set_result(None)

    async def wait(self, bridge: Bridge) -> list[Message | RitornelloError]:
        """Wait for all answers, and return them in the order of their requests."""
        if self._count:
            await bridge.wait(self._complete)
        return [self._by_position[position] for position in range(self._count)]


def _get(answer: queue.SimpleQueue[T]) -> T:
    """Wait for a slow answer. Only the main thread wakes up in between, to handle interrupts."""
    while threading.current_thread() is threading.main_thread():
        with contextlib.suppress(queue.Empty):
            return answer.get(timeout=POLL_S)
    return answer.get()


def run(call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that blocks the thread instead of waiting for an event loop."""
    try:
        call.send(None)
    except StopIteration as done:
        returned: T = done.value
        return returned
    raise RuntimeError(
        "a blocking call would have to wait for this thread's event loop: use `.aio` with `await`"
    )
