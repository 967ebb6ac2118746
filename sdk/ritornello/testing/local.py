"""An in-memory server in its own thread, with a clock that tests can move."""

from collections.abc import Awaitable, Callable, Collection, Iterable
from concurrent.futures import Future
from functools import partial
from typing import Protocol, Self, TypeVar, overload

from ritornello.app.async_app import App
from ritornello.app.sync_app import App as SyncApp
from ritornello.fields import Seconds
from ritornello.limits import Options
from ritornello.models import SessionView
from ritornello.runs.failures import FAILURES
from ritornello.runs.lines import one_line
from ritornello.sessions.client import Client
from ritornello.sessions.sync_client import Client as SyncClient
from ritornello.testing import timers
from ritornello.testing.faults import Faults
from ritornello.testing.found import load
from ritornello.testing.proxy import Proxy
from ritornello.testing.run_inspection import WAITING, sessions_in
from ritornello.testing.running import ClockDriver, RunningApp, RunningSyncApp, ahead_ms
from ritornello.transport.thread import CoreThread

T = TypeVar("T")

_TIMEOUT_S = 30.0  # timeout for calls that normally take milliseconds

# Reconnect soon after a fault.
_OPTIONS = Options(backoff_max_s=0.2)


class MemoryServer(Protocol):
    """The server's entry point `memory`. All calls must come from the same event loop."""

    @property
    def url(self) -> str: ...
    @property
    def now_ms(self) -> int: ...
    async def start(self) -> None: ...
    async def stop(self) -> None: ...
    async def advance(self, seconds: float, *, heartbeats: bool = True) -> None: ...
    def next_ms(self, themes: Collection[int], besides: str = "") -> int | None: ...
    def freeze(self) -> None: ...
    def go_on(self) -> None: ...


class Clock:
    """The cluster's clock. It runs normally until you move or freeze it.

    You can call all methods from any thread, and in tests with an event loop.
    """

    def __init__(
        self, server: MemoryServer, run: Callable[[Callable[[], Awaitable[None]]], object]
    ) -> None:
        """Use a server's `clock`."""
        self._server = server
        self._run = run

    @property
    def now_ms(self) -> int:
        """The cluster's time, in milliseconds since 1970."""
        return self._server.now_ms

    def advance(self, seconds: Seconds, *, heartbeats: bool = True) -> None:
        """Move the clock forward.

        Sessions become due, leases expire, and idempotency keys expire. Connected clients keep
        their sessions, as if they had sent heartbeats. With `heartbeats=False`, clients lose their
        sessions. In both cases, sessions held over HTTP are lost when their lease expires, and a
        theme's `progress_ms` limit applies.

        When `advance` returns, the server has processed everything. Clients notice the changes a
        moment later, so wait for the result that you expect, for example with `acquire(...,
        wait=5)`.
        """
        ahead_s = ahead_ms(seconds, "seconds", self.now_ms) / 1000
        self._run(partial(self._server.advance, ahead_s, heartbeats=heartbeats))

    def freeze(self) -> None:
        """Stop the clock, so that a test can expect exact times. `advance` still moves it."""
        self._run(partial(_done, self._server.freeze))

    def go_on(self) -> None:
        """Unfreeze the clock."""
        self._run(partial(_done, self._server.go_on))


class LocalServer:
    """An in-memory server, which behaves like a real server.

        with LocalServer() as server:
            with server.sync_client() as client: ...

    With `kill_functions`, durable functions are killed after each step: see `RunningApp.kill`.
    Raises `ServerMissing` if the `ritornello-server` package is not installed.
    """

    def __init__(self, *, kill_functions: bool = False) -> None:
        self.kill_functions = kill_functions
        self._make: Callable[[], MemoryServer] = load("memory")
        self._thread: CoreThread | None = None
        self._server: MemoryServer | None = None
        self._proxy: Proxy | None = None
        self._clock: Clock | None = None
        self._started_driver: ClockDriver | None = None
        self._is_stopped = False
        self.faults = Faults(self._cut)
        """Faults between the server and its clients."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start the server on a free port of this machine. Call this method only once."""
        if self._thread is not None:
            raise RuntimeError("a server can start only once: create another one")
        timers.keep_real(self)
        self._thread = CoreThread("ritornello-testing")
        self._thread.start()
        try:
            self._run(self._start)
        except BaseException:
            self.stop()
            raise

    async def _start(self) -> None:
        server = self._make()
        self._server = server
        await server.start()
        self._proxy = Proxy(server.url, self.faults)
        await self._proxy.start()
        self._clock = Clock(server, self._ask)
        self._started_driver = ClockDriver(server)

    def stop(self) -> None:
        """Stop the server, and drop its data."""
        if self._thread is not None and not self._is_stopped:
            self._is_stopped = True
            try:
                self._run(self._stop)
            finally:
                self._thread.stop()
                timers.release(self)

    async def _stop(self) -> None:
        if self._proxy is not None:
            await self._proxy.stop()
        if self._server is not None:
            await self._server.stop()

    def _run(self, work: Callable[[], Awaitable[T]]) -> T:
        return self._submit(work).result(_TIMEOUT_S)

    def _ask(self, work: Callable[[], Awaitable[T]]) -> T:
        """Await a call in the server's thread. Raises RuntimeError if the server is stopped."""
        if self._is_stopped:
            raise RuntimeError("the server is stopped")
        return self._run(work)

    def _submit(self, work: Callable[[], Awaitable[T]]) -> Future[T]:
        """Start a call in the server's thread."""
        return _started(self._thread).run(work)

    def _cut(self) -> None:
        if self._proxy is not None and not self._is_stopped:
            self._run(self._proxy.cut)

    @property
    def url(self) -> str:
        """The server's address."""
        return _started(self._proxy).url

    @property
    def clock(self) -> Clock:
        """The cluster's clock."""
        return _started(self._clock)

    @property
    def _clock_driver(self) -> ClockDriver:
        """Advances the clock for functions."""
        return _started(self._started_driver)

    @overload
    def run(
        self, app: App, *, schedules: bool | Iterable[object] = True, concurrency: int | None = None
    ) -> RunningApp: ...

    @overload
    def run(
        self,
        app: SyncApp,
        *,
        schedules: bool | Iterable[object] = True,
        concurrency: int | None = None,
    ) -> RunningSyncApp: ...

    def run(
        self,
        app: App | SyncApp,
        *,
        schedules: bool | Iterable[object] = True,
        concurrency: int | None = None,
    ) -> RunningApp | RunningSyncApp:
        """Run an app's worker during an `async with` block, or `with` for a sync app.

        The block runs both sync and async code. Pass `app.aio` or `app.sync` to get the style of
        your test. In the block, the app uses this server, and the clock is frozen. Time passes only
        when the test calls `advance`, or waits for the `result` of a run.

        With `schedules=False`, nothing runs on a schedule. A list of functions and Django tasks
        keeps only their schedules. `concurrency` limits the sessions and runs at a time, and is 10
        by default.
        """
        if isinstance(app, App):
            return RunningApp(app, self, schedules=schedules, concurrency=concurrency)
        return RunningSyncApp(app, self, schedules=schedules, concurrency=concurrency)

    def _unseen_parked(self) -> list[str]:
        """A line for each parked session or run that no client has read since it was parked."""
        return [
            f"{self._clock_driver.name_of(view)} is parked: "
            + one_line(view.history[-1].reason if view.history else "")
            for view in self._unseen("parked")
        ]

    def _unseen_failing(self) -> list[str]:
        """A line for each session or run that has failed, and that no client has read since."""
        lines = []
        for phase in WAITING:
            for view in self._unseen(phase, failed="true"):
                last = next(end for end in reversed(view.history) if end.cause in FAILURES)
                name = self._clock_driver.name_of(view)
                lines.append(f"{name} still fails: {one_line(last.reason or last.cause)}")
        return lines

    def _unseen(self, phase: str, **filters: str) -> list[SessionView]:
        """The apps' sessions in a phase that no client has read since their last attempt."""
        driver = self._started_driver
        proxy = self._proxy
        if driver is None or proxy is None or not driver.nouns or self._is_stopped:
            return []
        views = self._run(partial(sessions_in, driver.server.url, phase, driver.nouns, **filters))
        return [view for view in views if view not in proxy.seen]

    def client(self, options: Options | None = None) -> Client:
        """Create a client for this server, for `async with`."""
        return Client(self.url, options=options or _OPTIONS)

    def sync_client(self, options: Options | None = None) -> SyncClient:
        """Create a client for this server, for `with`."""
        return SyncClient(self.url, options=options or _OPTIONS)


def _started(part: T | None) -> T:
    """Return a part of the server. Raises RuntimeError before the start."""
    if part is None:
        raise RuntimeError("the server is not started: use it as a context manager")
    return part


async def _done(call: Callable[[], object]) -> None:
    """Wrap a call in a coroutine, to run it in the server's thread."""
    call()
