"""Runs an app in a test. The test's clock advances only when no session or run is due."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, NoReturn, Self, TypeVar
from weakref import WeakSet

import ritornello.sync
from ritornello.app.async_app import App
from ritornello.app.base import AppBase
from ritornello.app.parts import AnyDefinition
from ritornello.app.worker import WorkerShell
from ritornello.common.clock import now_s
from ritornello.common.times import clocks, seconds_of
from ritornello.errors import DeadlineExceeded, SessionNotFound
from ritornello.fields import Seconds, Target
from ritornello.functions.definition import Definition
from ritornello.limits import Options
from ritornello.models import SessionView
from ritornello.runs.records import SCHEDULE, Record
from ritornello.sessions.bridge import Bridge, ThreadBridge, run, running_loop
from ritornello.sessions.calls import Calls
from ritornello.sessions.client import Client, ClientBase
from ritornello.sessions.session_base import HeldSession
from ritornello.testing.killing import HandlerKiller
from ritornello.testing.run_inspection import name_of, sessions_in
from ritornello.testing.schedules import Rounds, names_of
from ritornello.transport.requests import Request
from ritornello.workers.base import WorkerOptions

if TYPE_CHECKING:
    from ritornello.testing.local import LocalServer, MemoryServer

A = TypeVar("A", bound=AppBase)
T = TypeVar("T")

_ADVANCE_MAX_S = 100 * 365 * 86_400.0
_POLL_S = 0.001
_BUSY_MAX_S = 30.0  # a test that waits longer in real time seems to hang
# Runs count as endless if they have woken more often than this, and for longer than `_BUSY_MAX_S`.
# With fewer wake-ups, they are only slow.
_WAKE_UPS_MAX = 1_000
_RENEW_MS = 30_000
_GRACE_S = 3.0  # time for functions to end, at the end of a test
_KILL_HANDLERS = ". To kill the handlers of an app that has functions, call kill(handlers=True)"

# No `failures_max`: the worker does not stop, however often a test lets functions fail.
_OPTIONS = WorkerOptions(failures_max=None, grace_s=_GRACE_S)


def ahead_ms(time: Seconds, name: str, now_ms: int) -> int:
    """Convert a time to ms by which to advance a clock. Raises ValueError for over 100 years."""
    ahead_s = seconds_of(time, name, now_ms / 1000)
    if ahead_s > _ADVANCE_MAX_S:
        raise ValueError(f"{name} is {time}; it must be 0 to {_ADVANCE_MAX_S:.0f} (100 years)")
    return round(ahead_s * 1000)


class ClockDriver:
    """Advances a server's clock for all running apps. Its coroutines run in the server's thread."""

    def __init__(self, server: MemoryServer) -> None:
        self.server = server
        self.apps: list[RunningBase[Any]] = []
        self.nouns: dict[int, str] = {}  # "run" or "session", for each theme that apps have had
        self.rounds = Rounds()
        self._lock = asyncio.Lock()

    async def settle(self) -> None:
        """Wait until no run is due."""
        async with self._lock:
            await self._wait_until_idle()

    async def advance_to_next(self, until_ms: int | None, besides: str = "") -> bool:
        """Advance the clock until the next run is due, and wait for it.

        If no run is due until `until_ms`, the clock advances to `until_ms`, and the method returns
        False. Runs with the key `besides` do not count.
        """
        async with self._lock:
            next_ms = await self._wait_until_idle(besides)
            is_due = next_ms is not None and (until_ms is None or next_ms <= until_ms)
            to_ms = next_ms if is_due else until_ms
            if to_ms is not None:
                await self.server.advance(max(to_ms - self.server.now_ms, 0) / 1000)
                await self._wait_until_idle()
            return is_due

    async def _wait_until_idle(self, besides: str = "") -> int | None:
        """Wait until no run is due. Returns the time when the next run will be due."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + _BUSY_MAX_S
        while True:
            themes = {definition.theme for app in self.apps for definition in app._work}
            next_ms = self.server.next_ms(themes, besides)
            if next_ms is None or next_ms > self.server.now_ms:
                return next_ms
            if loop.time() > end_s:
                busy = ", ".join(await self._busy(themes))
                noun = "run" if any(app._definitions for app in self.apps) else "session"
                raise TimeoutError(f"after {_BUSY_MAX_S:.0f} s, {noun}s are still busy: {busy}")
            await asyncio.sleep(_POLL_S)

    def name_of(self, view: SessionView) -> str:
        return name_of(view, self.nouns.get(view.theme, "run"))

    async def _busy(self, themes: set[int]) -> list[str]:
        """Describe the runs that keep the clock from advancing."""
        active = await sessions_in(self.server.url, "active", themes)
        held_ids = {id for app in self.apps for id in app._begun_ids}
        descriptions = [
            self.name_of(view) + ("" if view.id in held_ids else " (held outside of this block)")
            for view in active
        ]
        return descriptions or [
            f"{self.name_of(view)} (due, but no worker takes it)"
            for view in await sessions_in(self.server.url, "ready", themes)
        ]


class _TestCalls(Calls):
    """Makes `follow` fail if no output comes for a long time.

    `follow` does not advance the test's clock, so it would wait for ever for a sleeping run.
    """

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(Options())
        self._server = server
        # By run: its output's cursor and the test's time, and since when neither has changed.
        self._still: dict[str, tuple[object, float]] = {}

    def follow(self, target: Target, place: str | None) -> Request:
        state = place, self._server.now_ms
        before, since_s = self._still.get(str(target), (None, 0.0))
        if place is None or state != before:
            self._still[str(target)] = state, now_s()
        elif now_s() - since_s >= _BUSY_MAX_S:
            raise DeadlineExceeded(
                f"run {target} has emitted nothing for {_BUSY_MAX_S:.0f} s. In a test, `follow` "
                "does not let time pass: if the run sleeps, call `advance` or `result` meanwhile"
            )

        request = super().follow(target, place)
        if "wait" in request.fields:
            request.fields["wait"] = _BUSY_MAX_S / 6
        return request


class RunningBase(Generic[A]):
    """The base of running apps, with and without an event loop."""

    def __init__(
        self,
        app: A,
        server: LocalServer,
        *,
        schedules: bool | Iterable[object],
        concurrency: int | None = None,
    ) -> None:
        """`LocalServer.run` makes it."""
        self._app = app
        self._server = server
        self._schedules = names_of(app, schedules=schedules)
        # Raises for an invalid number here, before the block has changed the app and the clock.
        self._options = (
            _OPTIONS if concurrency is None else replace(_OPTIONS, concurrency=concurrency)
        )
        self._client: ClientBase[Any]
        self._shell: WorkerShell[A] | None = None
        self._renewed_ms = 0
        self._clock_driver = server._clock_driver
        self._sessions: WeakSet[HeldSession] = WeakSet()
        self._adding = threading.Lock()

        # Number of kills, by the argument `after` of `kill`.
        self._deaths: dict[str | None, int] = {}
        # Recorded steps, listed in the error message if no function was killed.
        self._steps: set[str] = set()
        self._handler_killer = HandlerKiller()
        self._app_overrides = ExitStack()

        # When the test last began to wait, and how often the clock has advanced since.
        self._waits_since_s = 0.0
        self._wake_ups = 0
        self._last = 0  # the theme of the last run

    def kill(self, after: str | None = None, *, handlers: bool = False) -> None:
        """From now on, kill functions after the step `after`, or after every step.

        A function is killed as soon as the step's result is recorded. It is then replayed
        immediately, as if on another worker. Without `after`, functions are also killed after each
        sleep and message. If no function was killed by the end of the `with` block, the block
        raises AssertionError.

        With `handlers=True`, or in an app without functions, handlers are killed instead, after
        each `session.append` and `session.replace`. The session is redelivered immediately, without
        a failure.
        """
        if self._app._parts.noun == "run" and not handlers:
            self._deaths.setdefault(after, 0)
        elif after is None:
            self._handler_killer.is_on = True
        else:
            raise TypeError(
                "`after` names a step of a durable function. To kill handlers after each append "
                "and replace, call kill() without it"
            )

    # Used by the functions

    @property
    def _definitions(self) -> list[Definition]:
        """The functions of the app."""
        return self._app._definitions

    @property
    def _work(self) -> list[AnyDefinition]:
        """The functions and handlers of the app."""
        return self._app._parts.work

    @property
    def _begun_ids(self) -> list[str]:
        """The ids of the runs that the app's worker holds."""
        with self._adding:
            return [session.id for session in self._sessions if session.is_held]

    @property
    def _now_ms(self) -> int:
        """The time of the server's clock, in milliseconds since 1970."""
        return self._clock_driver.server.now_ms

    def _now_s(self) -> float:
        return self._now_ms / 1000

    def _begun(self, session: HeldSession) -> None:
        """Register a run that a worker has taken."""
        with self._adding:
            self._sessions.add(session)
        self._last = session.theme
        if not session._has_handler:
            self._clock_driver.rounds.count(session)
        else:
            self._handler_killer.watch(session)

    def _follows_schedule(self, function: str) -> bool:
        """Whether a function keeps its schedule in this test."""
        return self._schedules is None or function in self._schedules

    def _kills(self, record: Record) -> bool:
        """Whether to kill the function after this record."""
        if record.step is not None:
            self._steps.add(record.step)
        matches = {None, record.step} & self._deaths.keys()
        for step in matches:
            self._deaths[step] += 1
        return bool(matches) or self._server.kill_functions

    async def _settle(self) -> None:
        """Wait until no run is due."""
        self._waits_since_s = now_s()
        self._wake_ups = 0
        await self._wait(self._clock_driver.settle)

    async def _advance_to_next(self, until_ms: int | None) -> bool:
        """Advance the clock until the next run is due, except scheduled runs."""
        self._wake_ups += 1
        is_long = self._wake_ups > _WAKE_UPS_MAX and now_s() - self._waits_since_s > _BUSY_MAX_S
        if is_long and until_ms is None:
            last = "".join(
                f" of {definition.name}"
                for definition in self._work
                if definition.theme == self._last
            )
            noun = self._clock_driver.nouns.get(self._last, "run")
            raise DeadlineExceeded(
                f"{noun}s{last} still go on after {self._wake_ups - 1:,} wake-ups, perhaps for "
                "ever: wait with a `timeout`, or use `advance`"
            )
        return await self._wait(partial(self._clock_driver.advance_to_next, until_ms, SCHEDULE))

    @property
    def _bridge(self) -> Bridge:
        """How the caller waits. An `async def` test may call `def` code in a thread."""
        has_loop = running_loop() is not None
        return self._client._bridge if has_loop else ThreadBridge(self._client._core)

    async def _wait(self, work: Callable[[], Awaitable[T]]) -> T:
        return await self._bridge.wait(self._server._submit(work))

    async def _advance(self, time: Seconds | None) -> None:
        await self._settle()
        if time is None:
            await self._wait(partial(self._clock_driver.advance_to_next, None))
        else:
            now_ms = self._now_ms
            end_ms = now_ms + ahead_ms(time, "time", now_ms)
            rounds = self._clock_driver.rounds
            rounds.begin()
            while await self._wait(partial(self._clock_driver.advance_to_next, end_ms)):
                rounds.warn_of_many()
        if self._now_ms - self._renewed_ms >= _RENEW_MS:
            await self._renew_all()

    def _renew(self) -> Future[bool] | None:
        """Renew the record of this app's worker, if it runs."""
        return None if self._shell is None else self._shell._renew()

    async def _renew_all(self) -> None:
        """Renew the records of all workers. They have no timer, because the clock jumps."""
        self._renewed_ms = self._now_ms
        for app in [*self._clock_driver.apps]:
            if (renewal := app._renew()) is not None:
                await self._client._bridge.wait(renewal)

    async def _meet_others(self) -> None:
        """Let the workers of all open `with` blocks learn which other workers are alive."""
        if self._clock_driver.apps != [self]:
            await self._renew_all()  # an expired worker plans only at its second renewal
            await self._renew_all()

    async def _unplan(self, client: Client) -> None:
        """Remove rounds that an earlier block has planned for the schedules that are off.

        Otherwise, the worker would hand each of them back for ten minutes.
        """
        others = [app for app in self._clock_driver.apps if app is not self]
        shared = {definition.theme for app in others for definition in app._definitions}
        for definition in self._definitions:
            is_switched_off = definition.own_schedule is not None and definition.schedule is None
            if is_switched_off and definition.theme not in shared:
                with suppress(SessionNotFound):
                    view = await client.get((definition.theme, SCHEDULE))
                    if len(view.chunks) == 1:  # the round has not begun
                        await client.remove(view.id)

    # Start and stop

    def _begin(self, client: ClientBase[Any]) -> None:
        self._client = client
        client._calls = _TestCalls(self._clock_driver.server)
        self._server.clock.freeze()
        self._renewed_ms = self._now_ms
        self._app_overrides.enter_context(self._app._parts.under_test(client, self))
        clocks.append(self._now_s)
        self._app_overrides.callback(clocks.remove, self._now_s)
        self._clock_driver.apps.append(self)
        self._note_themes()

    def _note_themes(self) -> None:
        parts = self._app._parts
        self._clock_driver.nouns |= dict.fromkeys(parts.by_theme, "run")
        self._clock_driver.nouns |= dict.fromkeys(parts.handlers, "session")

    def _end(self) -> None:
        self._note_themes()  # the test may have defined more since `_begin`
        self._clock_driver.apps.remove(self)
        self._app_overrides.close()
        if not self._clock_driver.apps:
            self._server.clock.go_on()

    def _not_begun(self) -> TimeoutError:
        return TimeoutError(
            f"after {_BUSY_MAX_S:.0f} s, the worker has not set its schedules and limits. If a "
            "fault keeps it from the server, begin that fault inside the block"
        )

    def _check(self) -> None:
        """Raise AssertionError if `kill` was called, but no function or handler has died."""
        if self._handler_killer.is_on and not self._handler_killer.has_killed:
            raise AssertionError("no handler was killed, because none has called append or replace")
        for step, times in self._deaths.items():
            if not times:
                step_names = ", ".join(sorted(self._steps)) or "none"
                after = "any step" if step is None else f"the step {step}"
                advice = _KILL_HANDLERS if self._app._parts.handlers else ""
                raise AssertionError(
                    f"no function was killed after {after}; steps were: {step_names}{advice}"
                )


class RunningApp(RunningBase[App]):
    """A `ritornello.App` that runs in a test; `LocalServer.run` creates it."""

    if not TYPE_CHECKING:

        def __enter__(self) -> NoReturn:
            raise TypeError("write `async with server.run(app)`, or `with server.run(app.sync)`")

        __exit__ = None

    async def __aenter__(self) -> Self:
        self._own = self._server.client()
        self._begin(self._own)
        await self._unplan(self._app._parts.aio.client)
        await self._meet_others()

        begun = asyncio.get_running_loop().create_future()
        self._worker = self._app.worker(options=self._options)
        self._shell = self._worker
        self._worker._prepare = lambda _: begun.set_result(None)
        self._task = asyncio.ensure_future(self._worker.run())

        try:
            done, _ = await asyncio.wait(
                (self._task, begun), timeout=_BUSY_MAX_S, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            if not begun.done():
                await self._leave()  # raises the worker's error
        if not done:
            raise self._not_begun()
        await self._meet_others()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self._leave()
        if error is None:
            self._check()

    async def _leave(self) -> None:
        self._worker.stop()
        try:
            await self._task
            await self._meet_others()
        finally:
            await self._own.close()
            self._end()

    async def advance(self, time: Seconds | None = None) -> None:
        """Advance the clock, and execute each session or run when it becomes due.

        Without `time`, advance to the next time at which one is due. With 0, only execute those
        that are due now. Returns when all have ended, sleep, or wait for a message.
        """
        await self._advance(time)


class RunningSyncApp(RunningBase[ritornello.sync.App]):
    """A `ritornello.sync.App` that runs in a test; `LocalServer.run` creates it."""

    if not TYPE_CHECKING:

        def __aenter__(self) -> NoReturn:
            raise TypeError("write `with server.run(app)`, or `async with server.run(app.aio)`")

        __aexit__ = None

    def __enter__(self) -> Self:
        self._own = self._server.sync_client()
        self._begin(self._own)
        run(self._unplan(self._app._parts.sync.client))
        run(self._meet_others())

        begun = threading.Event()
        self._worker = self._app.worker(options=self._options)
        self._shell = self._worker
        self._worker._prepare = lambda _: begun.set()
        self._task: Future[None] = Future()

        def work() -> None:
            try:
                self._worker.run()
            except BaseException as error:  # noqa: BLE001 - `_leave` raises it
                self._task.set_exception(error)
            else:
                self._task.set_result(None)
            begun.set()

        threading.Thread(target=work, name="ritornello-functions", daemon=True).start()
        is_prepared = False
        try:
            is_prepared = begun.wait(_BUSY_MAX_S) and not self._task.done()
        finally:
            if not is_prepared:
                self._leave()  # raises the worker's error
        if not is_prepared:
            raise self._not_begun()
        run(self._meet_others())
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._leave()
        if error is None:
            self._check()

    def _leave(self) -> None:
        self._worker.stop()
        try:
            self._task.result()
            run(self._meet_others())
        finally:
            self._own.close()
            self._end()

    def advance(self, time: Seconds | None = None) -> None:
        """Advance the clock, and execute each session or run when it becomes due.

        Without `time`, advance to the next time at which one is due. With 0, only execute those
        that are due now. Returns when all have ended, sleep, or wait for a message.
        """
        run(self._advance(time))
