"""Runs the functions of an app in a test. The test's clock advances only when no run is due."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar
from weakref import WeakSet

import ritornello.sync
from ritornello.fields import Seconds
from ritornello.functions.app import App
from ritornello.functions.base import AppBase
from ritornello.functions.core.records import Record
from ritornello.functions.definition import Definition
from ritornello.functions.schedules import KEY
from ritornello.handlers import WorkerOptions
from ritornello.held import HeldSession
from ritornello.lines import one_line
from ritornello.sync.front import run
from ritornello.times import seconds_of

if TYPE_CHECKING:
    from ritornello.testing.local import LocalServer, MemoryServer

A = TypeVar("A", bound=AppBase)
T = TypeVar("T")

_ADVANCE_MAX_S = 100 * 365 * 86_400.0
_LOOK_S = 0.001
_BUSY_MAX_S = 30.0  # if due runs take longer in real time, a step seems to hang
_GRACE_S = 3.0  # time for functions to end, at the end of a test

# No `failures_max`: the worker does not stop, however often a test lets functions fail.
_OPTIONS = WorkerOptions(failures_max=None, grace_s=_GRACE_S)


def ahead_ms(time: Seconds, name: str, now_ms: int) -> int:
    """Convert a time to ms by which to advance a clock. Raises ValueError for over 100 years."""
    found_s = seconds_of(time, name, now_ms / 1000)
    if found_s > _ADVANCE_MAX_S:
        raise ValueError(f"{name} is {time}; it must be 0 to {_ADVANCE_MAX_S:.0f} (100 years)")
    return round(found_s * 1000)


class ClockDriver:
    """Advances a server's clock for all running apps. Its coroutines run in the server's thread."""

    def __init__(self, server: "MemoryServer") -> None:
        self.server = server
        self.apps: list[RunningBase[Any]] = []
        self._lock = asyncio.Lock()

    async def settle(self) -> None:
        """Wait until no run is due."""
        async with self._lock:
            await self._next_ms()

    async def go_on(self, until_ms: int | None, besides: str = "") -> bool:
        """Advance the clock until the next run is due, and wait for it.

        If no run is due until `until_ms`, the clock advances to `until_ms`, and the method returns
        False. Runs with the key `besides` do not count.
        """
        async with self._lock:
            next_ms = await self._next_ms(besides)
            is_due = next_ms is not None and (until_ms is None or next_ms <= until_ms)
            to_ms = next_ms if is_due else until_ms
            if to_ms is not None:
                await self.server.advance(max(to_ms - self.server.now_ms, 0) / 1000)
                await self._next_ms()
            return is_due

    async def _next_ms(self, besides: str = "") -> int | None:
        """Wait until no run is due. Returns the time when the next run will be due."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + _BUSY_MAX_S
        while True:
            themes = {one.theme for app in self.apps for one in app.definitions}
            next_ms = self.server.next_ms(themes, besides)
            if next_ms is None or next_ms > self.server.now_ms:
                return next_ms
            if loop.time() > end_s:
                busy = ", ".join(name for app in self.apps for name in app.busy)
                raise TimeoutError(f"after {_BUSY_MAX_S:.0f} s, runs are still busy: {busy}")
            await asyncio.sleep(_LOOK_S)


class RunningBase(Generic[A]):
    """The base of running apps, with and without an event loop."""

    def __init__(self, app: A, server: "LocalServer") -> None:
        """Not for users: `LocalServer.run` makes it."""
        self._app = app
        self._server = server
        self._client: Any  # an asyncio client or a sync client
        self._clock_driver = server.clock_driver
        self._sessions: WeakSet[HeldSession] = WeakSet()
        self._adding = threading.Lock()
        # Number of kills, by the argument `after` of `kill`.
        self._deaths: dict[str | None, int] = {}
        # Recorded steps, listed in the error message if no function was killed.
        self._steps: set[str] = set()
        self._rehearsal = ExitStack()

    def kill(self, after: str | None = None) -> None:
        """From now on, kill functions after the step `after`, or after every step.

        A function dies as soon as the result of the step is recorded. Then the function starts
        again at once, as on another worker. Without `after`, functions also die after each sleep
        and message. If no function has died by the end of the `with` block, the block raises
        AssertionError.
        """
        self._deaths.setdefault(after, 0)

    # Used by the functions

    @property
    def definitions(self) -> list[Definition]:
        """The functions of the app. Not for users."""
        return self._app.definitions

    @property
    def busy(self) -> list[str]:
        """The keys or ids of active runs. Not for users."""
        with self._adding:
            return [one_line(one.key or one.id) for one in self._sessions if one.is_held]

    @property
    def now_ms(self) -> int:
        """The time of the server's clock, in milliseconds since 1970. Not for users."""
        return self._clock_driver.server.now_ms

    def begun(self, session: HeldSession) -> None:
        """Register a run that a worker has taken. Not for users."""
        with self._adding:
            self._sessions.add(session)

    def kills(self, record: Record) -> bool:
        """Whether to kill the function after this record. Not for users."""
        if record.step is not None:
            self._steps.add(record.step)
        found = {None, record.step} & self._deaths.keys()
        for one in found:
            self._deaths[one] += 1
        return bool(found) or self._server.kill_functions

    async def settle(self) -> None:
        """Wait until no run is due. Not for users."""
        await self._wait(self._clock_driver.settle)

    async def go_on(self, until_ms: int | None) -> bool:
        """Advance the clock until the next run is due, except scheduled runs. Not for users."""
        return await self._wait(partial(self._clock_driver.go_on, until_ms, KEY))

    async def _wait(self, work: Callable[[], Awaitable[T]]) -> T:
        found: T = await self._client.front.wait(self._server.submit(work))
        return found

    async def _advance(self, time: Seconds | None) -> None:
        await self.settle()
        if time is None:
            await self._wait(partial(self._clock_driver.go_on, None))
            return
        now_ms = self.now_ms
        end_ms = now_ms + ahead_ms(time, "time", now_ms)
        while await self._wait(partial(self._clock_driver.go_on, end_ms)):
            pass

    # Start and stop

    def _begin(self, client: object) -> None:
        self._client = client
        self._server.clock.freeze()
        self._rehearsal.enter_context(self._app.rehearsed(client, self))
        self._clock_driver.apps.append(self)

    def _end(self) -> None:
        self._clock_driver.apps.remove(self)
        self._rehearsal.close()
        if not self._clock_driver.apps:
            self._server.clock.go_on()

    def _check(self) -> None:
        """Raise AssertionError if `kill` was called, but no function has died."""
        for step, times in self._deaths.items():
            if not times:
                known = ", ".join(sorted(self._steps)) or "none"
                after = "any step" if step is None else f"the step {step}"
                raise AssertionError(f"no function was killed after {after}; steps were: {known}")


class RunningApp(RunningBase[App]):
    """A `ritornello.App` whose functions run in a test; `LocalServer.run` makes it."""

    async def __aenter__(self) -> Self:
        self._begin(self._server.client())
        begun = asyncio.get_running_loop().create_future()
        self._worker = self._app.worker(options=_OPTIONS)
        self._worker.prepare = lambda _: begun.set_result(None)
        self._task = asyncio.ensure_future(self._worker.run())
        try:
            await asyncio.wait((self._task, begun), return_when=asyncio.FIRST_COMPLETED)
        finally:
            if not begun.done():
                await self._leave()  # raises the worker's error
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._leave()
        if error is None:
            self._check()

    async def _leave(self) -> None:
        self._worker.stop()
        try:
            await self._task
        finally:
            await self._client.close()
            self._end()

    async def advance(self, time: Seconds | None = None) -> None:
        """Let time pass, and execute each run at the time when it becomes due.

        Without `time`, advance to the next time at which a run is due. With 0, only execute the
        runs that are due now. Returns when all runs have ended, sleep, or wait for a message.
        """
        await self._advance(time)


class RunningSyncApp(RunningBase[ritornello.sync.App]):
    """A `ritornello.sync.App` whose functions run in a test; `LocalServer.run` makes it."""

    def __enter__(self) -> Self:
        self._begin(self._server.sync_client())
        begun = threading.Event()
        self._worker = self._app.worker(options=_OPTIONS)
        self._worker.prepare = lambda _: begun.set()
        self._task: Future[None] = Future()

        def work() -> None:
            try:
                self._worker.run()
            except BaseException as error:  # noqa: BLE001 - `__exit__` raises it
                self._task.set_exception(error)
            else:
                self._task.set_result(None)
            begun.set()

        threading.Thread(target=work, name="ritornello-functions", daemon=True).start()
        begun.wait()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._worker.stop()
        try:
            self._task.result()
        finally:
            self._client.close()
            self._end()
        if error is None:
            self._check()

    def advance(self, time: Seconds | None = None) -> None:
        """Let time pass, and execute each run at the time when it becomes due.

        Without `time`, advance to the next time at which a run is due. With 0, only execute the
        runs that are due now. Returns when all runs have ended, sleep, or wait for a message.
        """
        run(self._advance(time))
