"""An app with a cluster and workers in virtual time, with an event loop or without."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from copy import copy
from dataclasses import dataclass
from functools import cached_property, wraps
from inspect import isasyncgenfunction, isawaitable
from random import Random
from typing import Any
from unittest.mock import patch

import msgspec

import ritornello
import ritornello.sync
from ritornello.functions.attempts import affinity, attempt
from ritornello.functions.definition import Definition
from ritornello.functions.event_loop.loop import WatchedLoop
from ritornello.functions.event_loop.tasks import TaskActivation
from ritornello.functions.execution.blocking import ThreadActivation
from ritornello.sessions.bridge import run
from ritornello.verdicts import Verdict
from tests.sdk.functions.generator.clock import Clock, Loop, Wrong
from tests.sdk.functions.generator.cluster import Cluster, Session
from tests.sdk.functions.generator.lives import Bridge, Life, life

_log = logging.getLogger("ritornello.functions")

_URL = "http://cluster.invalid"  # only a name: the client never connects
_ATTEMPTS_MAX = 1_000  # a run with more attempts is considered endless
_STALLS_MAX = 60  # and so is one with more attempts in a row that write nothing
_END_MS = 10**11  # a run that takes longer is stuck

_attempted: ContextVar[str | None] = ContextVar("attempted", default=None)


async def awaited(answer: Any) -> Any:
    """Return the app's answer, which is awaited only if the app has an event loop."""
    return await answer if isawaitable(answer) else answer


async def each_of(found: Any) -> Any:
    """Iterate over the app's answer, which is asynchronous only if the app has an event loop."""
    if isinstance(found, Iterator):
        for one in found:
            yield one
    else:
        async for one in found:
            yield one


def deaths_of(random: Random) -> Callable[[int], str | None]:
    """Decide by the number of a write whether its worker dies "before" or "after" it."""
    kind = random.choice(("none", "each", "each", "some", "one"))
    at = random.randint(1, 20)
    when = random.choice(("before", "after"))
    if kind == "none":
        return lambda _: None
    if kind == "each":  # not for all writes, since each death costs a replay
        first = random.choice((0, 0, at))
        return lambda number: "after" if first < number < first + 20 else None
    if kind == "one":
        return lambda number: when if number == at else None
    return lambda number: (
        random.choice(("before", "after")) if number < 60 and random.random() < 0.3 else None
    )


@dataclass(frozen=True, kw_only=True)
class Weather:
    """What goes wrong. By default, nothing."""

    deaths: Callable[[int], str | None] = lambda _: None
    stops: Callable[[], bool] = bool  # whether a worker is told to stop after a write
    stored: Callable[[int], int] = lambda _: 0  # of so many records, if the worker dies "before"
    late_ms: Callable[[], int] = int  # until a due run has a worker
    answer_ms: Callable[[], int] = int  # until a request has its answer
    announce_ms: Callable[[], int] = int  # until a worker hears of a message
    skew_ms: Callable[[], int] = int  # the error of a worker's clock
    retry_ms: int = 10_000
    is_old: bool = False  # whether the cluster has neither links nor times of messages


class _Watching(ritornello.Hooks):
    """With hooks, steps take another path through the code. They must behave the same."""

    def __init__(self, wrong: list[str]) -> None:
        self._wrong = wrong

    @contextmanager
    def attempt(self, run: ritornello.CurrentRun) -> Iterator[None]:
        if _attempted.get() is not None:
            self._wrong.append("an attempt has the context variables of another one")
        _attempted.set(run.id)
        yield

    @contextmanager
    def step(self, run: ritornello.CurrentRun, name: str) -> Iterator[None]:
        if _attempted.get() != run.id:
            self._wrong.append(f"the step {name} is outside the hooks of its attempt")
        yield


class Stage:
    """Subclasses define the functions of the app, and watch their workers."""

    def __init__(self, random: Random, weather: Weather, *, is_blocking: bool) -> None:
        self.random = random
        self.weather = weather
        self.is_blocking = is_blocking
        self.clock = Clock()
        self.cluster = Cluster(self.clock, self.on_due, weather.retry_ms, is_old=weather.is_old)
        front: Any = ritornello.sync if is_blocking else ritornello
        self.app = front.App(
            _URL, guard=0.4 < copy(random).random() < 0.6
        )  # it must change nothing
        client = self.app._parts.client(is_async=not is_blocking)
        vars(client)["_open_bridge"] = Bridge()
        self.activate = ThreadActivation if is_blocking else TaskActivation
        self.writes = 0
        self.excuses: list[tuple[int, int]] = []  # periods in which runs could not act
        self.wrong: list[str] = []
        self.luck = Random(copy(random).random())  # for stays, so that seeds keep their programs
        self.can_stay = not is_blocking and self.luck.random() < 0.5
        self.staying: dict[Session, Callable[[], bool]] = {}  # whether the same worker goes on
        if copy(random).random() < 0.5:  # a copy, so that seeds keep their programs
            self.app.add_hooks(_Watching(self.wrong))

    @cached_property
    def definitions(self) -> dict[int, Definition]:
        return {one.theme: one for one in self.app._definitions}

    def define(self, call: Callable[..., Any], name: str, **how: Any) -> Any:
        """Make a coroutine function a durable function."""
        return self.app.function(name=name, max_attempts=10**6, **how)(self.callable(call))

    def start(self, function: Any, *args: Any, key: str | None, after_s: float | None) -> Session:
        definition = function._definition
        call = msgspec.json.encode(definition.call_with(args, {}))
        return self.cluster.new(definition.theme, key, call, after_s)

    def callable(self, call: Callable[..., Any]) -> Callable[..., Any]:
        """Convert a coroutine function into one that the app accepts."""
        if not self.is_blocking:
            return call

        @wraps(call)
        def blocking(*args: Any, **kwargs: Any) -> Any:
            return run(call(*args, **kwargs))

        @wraps(call)
        def each(*args: Any, **kwargs: Any) -> Iterator[Any]:
            found = call(*args, **kwargs)
            with suppress(StopAsyncIteration):
                while True:
                    yield run(found.__anext__())

        return each if isasyncgenfunction(call) else blocking

    def excuse(self, time_ms: int) -> None:
        """Note that a run may be late for this time from now on."""
        if time_ms:
            self.excuses.append((self.clock.now_ms, self.clock.now_ms + time_ms))

    def run_until(self, is_over: Callable[[], bool]) -> None:
        """Let time pass. Raises `Wrong`."""
        self.clock.call_later(_END_MS, self.wrong.append, "the run hangs")
        no_traces = patch.object(attempt, "trace_of", lambda *_: "")  # they take long
        unguarded = patch.object(affinity, "is_guarded", lambda _: False)  # or none would stay
        with patch.object(_log, "disabled", new=True), no_traces, unguarded:
            if self.is_blocking:
                while not self.wrong and not is_over():
                    self.clock.advance()
            else:
                loop = Loop(self.clock, self.random)
                loop.set_task_factory(_make_task)
                WatchedLoop.of(loop)
                loop.errors = self.wrong
                loop.run_while(lambda: not self.wrong and not is_over())
        if self.wrong:
            raise Wrong(self.wrong[0])

    # Workers

    def on_due(self, session: Session) -> None:
        late_ms = self.weather.late_ms()
        self.excuse(late_ms)
        self.clock.call_later(late_ms, Context().run, self._begin, session)

    def _begin(self, session: Session) -> None:
        if session.phase != "ready":  # it was removed meanwhile
            return
        if session.attempts > _ATTEMPTS_MAX or session.stalls > _STALLS_MAX:
            self.wrong.append(f"no worker can end the run: {session.history[-1].reason}")
            return
        self.cluster.take(session)
        if self.staying.pop(session, bool)():
            return
        own = Life(self, session)
        life.set(own)
        self.on_begin(own)
        if self.is_blocking:
            run(own.work())
        else:
            asyncio.create_task(own.work()).add_done_callback(_raise_error)

    def on_begin(self, own: Life) -> None:
        """Called when a worker has taken a run."""

    def judge(self, own: Life, verdict: Verdict) -> Verdict:  # noqa: ARG002 - for subclasses
        """Return the verdict that the cluster gets."""
        return verdict

    def on_end(self, own: Life) -> None:
        """Called when a worker no longer has its run."""


def _make_task(loop: asyncio.AbstractEventLoop, work: Any, **how: Any) -> asyncio.Task[Any]:
    """Create a task that ends with its worker."""
    task = asyncio.Task(work, loop=loop, **how)
    life.get().tasks.append(task)
    return task


def _raise_error(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        task.result()
