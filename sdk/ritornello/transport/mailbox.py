"""Calls between threads.

A `Mailbox` wakes its loop once for all calls that are posted before the loop runs them. So a
thousand tasks that send requests at the same moment cause one wake-up. Answers are passed back
through a `Mailbox`, too.
"""

import asyncio
import contextlib
import logging
import sys
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any

_log = logging.getLogger("ritornello")

GATHER_S = 0.005  # a busy thread may keep the interpreter for this long anyway
# Tasks that got their answers together need different numbers of turns for their next requests.
_GATHER_TURNS = 3


class Mailbox:
    """Runs calls from any thread in an event loop."""

    __slots__ = ("_calls", "_gathering", "_is_closed", "_is_woken", "_turn_calls", "_waker", "loop")

    def __init__(self, loop: asyncio.AbstractEventLoop, turn_calls: int = sys.maxsize) -> None:
        """After `turn_calls` calls, the loop's other callbacks get their turn."""
        self.loop = loop
        self._turn_calls = turn_calls
        self._calls: deque[tuple[Callable[..., object], Any]] = deque()
        self._is_woken = False
        self._is_closed = False
        self._waker: asyncio.AbstractEventLoop | None = None  # will call `_wake_late` soon
        self._gathering: asyncio.TimerHandle | None = None  # will call `run_calls` soon

    @property
    def has_calls(self) -> bool:
        return bool(self._calls)

    def gather(self) -> None:
        """Expect several calls, and run them together within `GATHER_S`. Called in the loop."""
        if self._gathering is None:
            self._gathering = self.loop.call_later(GATHER_S, self.run_calls)

    def post(
        self,
        call: Callable[[Any], object],
        argument: Any,  # noqa: ANN401 - `call` decides the type
        here: asyncio.AbstractEventLoop | None = None,
        *,
        is_urgent: bool = False,
    ) -> None:
        """Schedule a call in the loop. Raises RuntimeError if the loop is closed.

        With `here`, the loop of the caller, the wake-up follows after this turn of that loop.
        So all tasks that post a call in this turn cause one wake-up. If one of them blocks `here`,
        the call is late. An urgent call waits only after `gather`, which limits that delay.
        """
        posted = (call, argument)
        self._calls.append(posted)
        if self._is_closed:
            self._refuse(posted)
        elif self._is_woken:
            return
        # Read `_gathering` only after `append`. Otherwise, the timer could fire in between, and
        # miss this call.
        elif here is None or (is_urgent and self._gathering is None):
            try:
                self._wake()
            except RuntimeError:
                self._refuse(posted)
        elif self._waker is not here:
            self._waker = here
            # Use an empty context. In the caller's context, these turns of the loop would count as
            # activity of the caller's durable function.
            here.call_soon(self._wake_late, here, _GATHER_TURNS, context=Context())

    def post_gathered(self, call: Callable[[Any], object], argument: object) -> None:
        """Like `post`, but after `gather`, leave the wake-up to a later caller or to the timer."""
        posted = (call, argument)
        self._calls.append(posted)
        if self._is_closed:
            self._refuse(posted)
        elif self._gathering is None and not self._is_woken:
            self.wake()

    def post_from_loop(self, call: Callable[[Any], object], argument: object) -> None:
        """Like `post`, in the mailbox's own loop, which needs no system call to wake up."""
        self._calls.append((call, argument))
        if not self._is_woken:
            self.loop.call_soon(self.run_calls, context=Context())
            self._is_woken = True

    def _wake_late(self, here: asyncio.AbstractEventLoop, turns: int) -> None:
        if turns and self._gathering is not None:
            here.call_soon(self._wake_late, here, turns - 1)
            return
        self._waker = None
        if not self._is_woken:
            self.wake()

    def wake(self) -> None:
        """Wake the loop if calls are waiting, even if another wake-up has begun."""
        if self._calls:
            with contextlib.suppress(RuntimeError):  # `close` runs the calls
                self._wake()

    def _wake(self) -> None:
        self._is_woken = True
        try:
            # Use an empty context. Otherwise a connection would keep the context of its first
            # caller, and name that caller's run in the log.
            self.loop.call_soon_threadsafe(self.run_calls, context=Context())
        except BaseException:  # after an interrupt, the next call must wake the loop
            self._is_woken = False
            raise

    def _refuse(self, posted: tuple[Callable[..., object], Any]) -> None:
        with contextlib.suppress(ValueError):  # `close` already ran this call
            self._calls.remove(posted)
            raise RuntimeError("the loop is closed")

    def close(self) -> None:
        """Refuse new calls. Run the calls that were posted after the loop had stopped."""
        self._is_closed = True  # set this first, so that no call is missed
        while self._calls:
            call, argument = self._calls.popleft()
            try:
                call(argument)
            except Exception:  # noqa: BLE001 - the other calls must be made
                _log.debug("a call failed because the loop had stopped", exc_info=True)

    def run_calls(self) -> None:
        """Run all posted calls. Called in the loop."""
        self._is_woken = False  # reset this first, so that new calls wake the loop again
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        calls = self._calls
        left = self._turn_calls
        try:
            while calls and left:
                left -= 1
                call, argument = calls.popleft()
                call(argument)
        finally:
            if calls and not self._is_woken:  # the turn is over, or a call has failed
                self._is_woken = True
                self.loop.call_soon(self.run_calls)
