"""Workers that execute a run, and may die at any request."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeVar

from ritornello.errors import RequestError, SessionNotFound
from ritornello.functions.attempts.attempt import Attempt
from ritornello.functions.backend.interface import RunBackend
from ritornello.models import SessionMessage, SessionView
from ritornello.runs.records import CANCEL, Record, encoded
from ritornello.transport.frames import Linked, Message
from ritornello.transport.requests import Request
from ritornello.transport.rest import Ask
from ritornello.verdicts import Store, Verdict
from tests.sdk.functions.generator.cluster import Session

if TYPE_CHECKING:
    from tests.sdk.functions.generator.stage import Stage

T = TypeVar("T")


class Life(RunBackend):
    """A worker that has one run, until the worker dies or gives the run back."""

    def __init__(self, stage: Stage, session: Session) -> None:
        super().__init__(session.view())
        self.stage = stage
        self.session = session
        self.attempt = Attempt(stage.definitions[session.theme], self, stage.activate)
        self.tasks: list[asyncio.Task[Any]] = []
        self.is_dead = False
        self.has_crashed = False  # whether it has died while it had its run
        self.stopping_ms: int | None = None  # since when
        self.has_restarted = False
        self.verdict: Verdict | None = None  # once the cluster has it
        self.received: list[int] = []  # the messages that the end of the run covers
        self.error: Exception | None = None  # of a failed attempt
        self.held_ms = stage.clock.now_ms  # since when it holds the run
        self._skew_ms = stage.weather.skew_ms()
        self._announced = self._read = session.sent  # numbers of messages
        self._on_mail: Callable[[], None] | None = None
        session.on_mail = self._mail_comes

    async def work(self) -> None:
        with suppress(asyncio.CancelledError):
            try:
                verdict = await self.attempt.work()
            except Exception as error:  # noqa: BLE001 - of any function
                self.error, verdict = error, Store(None, repr(error), "failed")
            if self.verdict is None and verdict is not None:
                await self.give(verdict)
        if self.verdict is None:
            self.stage.wrong.append("a worker was cancelled")
        self.die()

    def die(self) -> None:
        """End all that the worker does. If it still has the run, the cluster retries that."""
        if self.is_dead:
            return
        self.is_dead = True
        if self.verdict is None:
            self.has_crashed = True
            self._give(Store(None, "its worker has died", "stale"))  # type: ignore[arg-type]
        if self.attempt.activation is not None:
            self.attempt.activation.scheduler.stop(asyncio.CancelledError(), at_once=True)
        for one in self.tasks:
            one.cancel()

    def check(self) -> None:
        """Interrupt the caller if the worker is dead."""
        if self.is_dead:
            raise asyncio.CancelledError

    async def spend(self, time_ms: int, until: Callable[[], bool] = bool) -> None:
        """Let time pass. Without an event loop, other workers run inside this call."""
        self.check()
        clock = self.stage.clock
        if self.stage.is_blocking:
            end_ms = clock.now_ms + time_ms
            clock.call_at(end_ms, bool)
            while not self.is_dead and not until() and clock.run_next(end_ms):
                pass
        else:
            await asyncio.sleep(time_ms / 1000)
        self.check()

    async def ask(self, read: Callable[[], T]) -> T:
        """Send a request, and wait for its answer."""
        self.check()
        answer, delay_ms = read(), self.stage.weather.answer_ms()
        self.stage.excuse(delay_ms)
        await self.spend(delay_ms)
        self.announce()  # announcements and answers share a connection
        return answer

    async def change(self, write: Callable[[], T], torn: Callable[[], object] = bool) -> T:
        """Like `ask`, but the worker may die. Then `torn` may do a part of the change."""
        self.check()
        stage = self.stage
        stage.writes += 1
        fate, before = stage.weather.deaths(stage.writes), stage.cluster.changes
        if fate == "before":
            torn()
            self.die()

        def do() -> T:
            answer = write()
            if self.stopping_ms is None and stage.weather.stops():
                self.stopping_ms = stage.clock.now_ms
            # Only die after a request that changed something, or the run might never progress.
            if fate == "after" and stage.cluster.changes > before:
                self.die()
            return answer

        return await self.ask(do)

    def _mail_comes(self, name: str) -> None:
        # A step that begins before a cancellation is announced would count as an error.
        delay_ms = 0 if name == CANCEL else self.stage.weather.announce_ms()
        if delay_ms:
            self.stage.excuse(delay_ms)
            self.stage.clock.call_later(delay_ms, self.announce)
        else:
            self.announce()

    def announce(self) -> None:
        """Let the announcements of all messages arrive."""
        if self._announced < self.session.sent:
            self._announced = self.session.sent
            if self._on_mail is not None and not self.is_dead:
                self._on_mail()

    def _give(self, verdict: Verdict) -> None:
        verdict = self.stage.judge(self, verdict)
        self.stage.cluster.give(self.session, verdict)
        self.verdict = verdict
        self.stage.on_end(self)

    # The interface

    @property
    def now_ms(self) -> int:
        return self.stage.clock.now_ms + self._skew_ms

    @property
    def is_stopping(self) -> bool:
        return self.stopping_ms is not None

    async def pause(self, seconds: float) -> None:
        before = self._announced
        await self.spend(round(1000 * seconds), lambda: self._announced > before)

    @property
    def has_mail(self) -> bool:
        return self._announced > self._read

    def watch_mail(self, call: Callable[[], None] | None) -> None:
        self._on_mail = call

    async def read_messages(self, first: int) -> Sequence[SessionMessage]:
        self._read = self._announced
        return await self.ask(lambda: [one for one in self.session.messages if one.number >= first])

    async def link(
        self, to: Sequence[Any], *, notify: bool = False, **_: object
    ) -> Sequence[Linked] | None:
        link = partial(self.stage.cluster.link, self.session, notify=notify)
        return None if self.stage.cluster.is_old else await self.ask(lambda: [*map(link, to)])

    async def append(self, records: Sequence[Record]) -> None:
        chunks = [encoded(one, self.now_ms, "") for one in records]
        append, stored = partial(self.stage.cluster.append, self.session), self.stage.weather.stored
        await self.change(lambda: append(chunks), lambda: append(chunks[: stored(len(chunks))]))

    async def replace(self, call: bytes, taken: Collection[int]) -> None:
        def replace() -> None:
            self.stage.cluster.replace(self.session, call, taken)
            self.has_restarted = True

        await self.change(replace)

    def cover(self, received: list[int]) -> None:
        self.received = received

    async def give(self, verdict: Verdict) -> None:
        await self.change(partial(self._give, verdict))

    async def stay(self, verdict: Store, fits: Callable[[SessionView], bool]) -> SessionView | None:
        """Stay until the run is due. Then either this worker gets it, or another one."""
        stage, session = self.stage, self.session
        if not stage.can_stay:
            return None
        self.check()
        stage.cluster.give(session, verdict)
        self.verdict, self.is_stored = verdict, True
        back: asyncio.Future[bool] = asyncio.Future()

        def takes() -> bool:
            is_able = not self.is_dead and not self.is_stopping and fits(session.view())
            if is_able and stage.luck.random() < 0.8:
                self.verdict, self.is_stored, session.on_mail = None, False, self._mail_comes
                self._announced = self._read = session.sent
                self.held_ms = stage.clock.now_ms
            else:
                stage.on_end(self)
            if not back.done():
                back.set_result(not self.is_stored)
            return not self.is_stored

        stage.staying[session] = takes
        return session.view() if await back else None


life: ContextVar[Life] = ContextVar("life")


class Bridge:
    """Connects the app's client to the cluster, through the current worker."""

    def __init__(self) -> None:
        self.core = _Core()

    async def ask(self, request: Request, _: object = None) -> Message:
        own = life.get()
        send = own.ask if request.op == "get" else own.change
        return await send(partial(own.stage.cluster.do, request))

    async def wait(self, future: Future[T]) -> T:
        return await life.get().ask(future.result)


class _Core:
    is_in_parent = is_open = False
    options = SimpleNamespace(timeout_s=0)

    def rest(self, ask: Ask, *_: object) -> Future[bytes]:
        """Cancel a run, or read the history, which is empty: results never expire here."""
        if ask.path.endswith("/cancel"):
            life.get().stage.cluster.cancel(ask.path.split("/")[-2])
        page: Future[bytes] = Future()
        if ask.method == "GET" and ask.path.startswith("/v1/runs/"):
            page.set_exception(SessionNotFound({"code": "session_not_found"}))
        else:
            page.set_result(b'{"runs": [], "cursor": null}')
        return page

    def ask(self, request: Request) -> None:
        """Read a run. `Bridge.wait` then lets the time for the answer pass."""
        try:
            request.done(life.get().stage.cluster.do(request))
        except RequestError as error:
            request.done(error)

    def submit(self, request: Request) -> Future[Any]:
        answer: Future[Any] = Future()
        request.done = answer.set_result
        self.ask(request)
        return answer
