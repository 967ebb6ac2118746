"""Workers that execute runs, and die."""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec

from ritornello.core.mailbox import Mailbox
from ritornello.core.requests import Held, Request
from ritornello.errors import RequestError
from ritornello.functions.execution.activation import Activation
from ritornello.functions.core.journal import Diverged
from ritornello.limits import Options
from ritornello.models import SessionView
from ritornello.verdicts import Store, Verdict
from tests.sdk.functions.generator.calls import Calls, Declined, awaited
from tests.sdk.functions.generator.clock import Clock
from tests.sdk.functions.generator.cluster import Cluster, Later, Session

_log = logging.getLogger("ritornello.functions")

END_S = 50_000  # a run that takes longer is stuck
_LATE_S = (0, 0, 0.001, 0.01)  # response times
ATTEMPTS = 300  # a run with more attempts is considered endless
WORKER: Any = SimpleNamespace(name="worker", is_stopping=False, add_slots=lambda _: None)


class Wrong(Exception):
    """A program or a worker has behaved incorrectly."""


@dataclass(eq=False)
class Life:
    """A worker that executes one run, until the worker dies or the run pauses or ends."""

    world: "World"
    session: Session
    version: int
    order: int  # seed for the order of sets
    tasks: list[asyncio.Task[Any]] = field(default_factory=list)
    is_dead: bool = False
    answers: set[str] = field(default_factory=set)  # keys of the results that this worker got
    patches: dict[str, bool] = field(default_factory=dict)

    def die(self) -> None:
        self.is_dead = True
        self.world.cluster.lose(self.session)
        for one in self.tasks:
            one.cancel()


life: ContextVar[Life | None] = ContextVar("life", default=None)


class Core:
    """Replaces the client's core. Sends requests to the cluster, unless the worker dies."""

    is_in_parent = is_closed = is_open = False
    options = Options()
    now_s = staticmethod(time.monotonic)

    def __init__(self, world: "World") -> None:
        self.world = world
        self._open: set[Request] = set()
        self._last_response_s = 0.0

    def reply(self, mailbox: Mailbox, call: Any, argument: object) -> None:
        mailbox.post(call, argument)

    def ask(self, request: Request, *_: object) -> None:
        own = life.get()
        fate = None
        if own is not None:
            if own.is_dead:
                return
            fate = self.world.fate(request)
            if fate == "before":
                own.die()
                return
        try:
            if "wait" in request.fields:
                self.world.cluster.when_ended(request.fields, request.done)
                return
            before = self.world.cluster.changes
            answer: Any = self.world.cluster.do(request)
        except RequestError as error:
            answer = error
        if request.op == "replace" and own is not None:
            self.world.turns.append(own)
        # Only die after a request that changed something, or the run might never progress.
        if own is not None and fate == "after" and self.world.cluster.changes > before:
            own.die()
            return
        self._open.add(request)
        self._last_response_s = max(
            self._last_response_s, self.world.clock.now_s + self.world.random.choice(_LATE_S)
        )
        self.world.later(self._last_response_s, self._respond, request, answer)

    def _respond(self, request: Request, answer: Any) -> None:
        self._open.discard(request)
        request.done(answer)

    def cancel(self, request: Request, _home: object = None) -> None:
        own = life.get()
        if request in self._open and request.held and own is not None and not own.is_dead:
            self.world.wrong.append(f"{request.op} was cancelled, so later requests are refused")

    def give_back_all(self, request: Request) -> None: ...
    def close_soon(self) -> None: ...


class World(ABC):
    """A program, its runs and its workers."""

    app: Any

    def __init__(
        self,
        codes: list[str],
        seed: int,
        deaths: Callable[[int], str | None],
        versions: Callable[[int], int],
        messages: Counter[str],
        *,
        is_steady: bool,
    ) -> None:
        """`deaths` and `versions` are functions of the number of writes so far.

        `deaths` says whether the worker dies before or after this write, and `versions` which code
        the next worker has. `messages` is the number of messages of each name that the run gets. If
        `is_steady`, open runs fit the next version, and sets keep their order.
        """
        self.codes = [compile(one, f"<code {n}>", "exec") for n, one in enumerate(codes)]
        self.random = Random(seed)
        self.deaths = deaths
        self.versions = versions
        self.messages = messages
        self.is_steady = is_steady
        self.clock = Clock()
        self.later = self.open()
        self.cluster = Cluster(self.clock, self.later, self.begin, self._check_end)
        self.client = vars(self.app)["_client"]
        self.root, self.child, self.inbox = (
            self.app.function(name=name, attempts=10**6, final=Declined)(self.callable(call))
            for name, call in (("root", self._root), ("child", self._child), ("inbox", self._inbox))
        )
        self._definitions = {one.theme: one for one in self.app.definitions}
        self.writes = 0
        self.effects: dict[str, str] = {}  # calls of the steps that were executed, by step key
        self.posted: dict[str, str] = {}  # the `receive` call for each message, by key
        self.wrong: list[str] = []
        self.is_over = False
        self.fits = [(0, seed)]  # (version, order) of workers whose code fitted the run
        self.is_refused = False
        self.turns: list[Life] = []  # workers that ended when the program restarted
        self.failures_percent = self.random.choice((0, 0, 2, 10))  # of steps
        self.session: Session  # of the program
        self.last: Life  # of the program

    # Methods that differ with and without an event loop

    @abstractmethod
    def open(self) -> Later:
        """Create the app. Returns a function that schedules calls."""

    @abstractmethod
    def callable(self, call: Callable[..., Any]) -> Callable[..., Any]:
        """Convert a coroutine function into one that the app accepts."""

    @abstractmethod
    def run_main(self, main: Coroutine[Any, Any, None]) -> None:
        """Run the main coroutine, and then end all workers."""

    @abstractmethod
    async def until_over(self) -> None:
        """Let time pass until all runs have ended."""

    @abstractmethod
    def start_worker(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a worker."""

    @abstractmethod
    def activation(self, held: Held, view: SessionView) -> tuple[Any, Activation]:
        """Create the `Session` object of a run, and the activation that executes its function."""

    @abstractmethod
    def take_time(self) -> Any:
        """Let a random time pass, as steps do."""

    # Running

    def run(self) -> None:
        """Run the program until it has ended. Raises `Wrong`."""
        with self.clock.installed(), patch.object(_log, "disabled", new=True):
            self.run_main(self._main())
        if self.session.phase == "parked":
            raise Wrong(f"the run is parked: {self.session.history[-1].reason}")
        if self.wrong:
            raise Wrong(self.wrong[0])

    async def _main(self) -> None:
        await awaited(self.inbox.start(key="open", after="10000d"))
        run = await awaited(self.root.start(0, after=1))
        self.session = self.cluster.sessions[run.id]
        for name, times in self.messages.items():
            for number in range(times):
                when_s = self.random.choice((0, 0, 1, 30, 100)) * self.random.random()
                self.later(when_s, self._post, name, number)
        self.later(END_S, self.end, "the run hangs")
        await self.until_over()

    def end(self, *wrong: str) -> None:
        self.wrong += wrong
        self.is_over = True

    def _post(self, name: str, number: int) -> None:
        """Send a message to the program."""
        call, key = f"receive({name!r})", f"{name} {number}"
        self.posted[key] = call
        data = msgspec.json.encode({"call": call, "key": key})
        self.cluster.send(self.session, name, data)

    def _check_end(self) -> None:
        """Stop if only one run has not ended: the run `open`, which is never due."""
        left = [one for one in self.cluster.sessions.values() if one.phase not in _ENDED]
        if len(left) == 1:
            self.end()

    def fate(self, request: Request) -> str | None:
        if request.op == "get":
            return None
        self.writes += 1
        return self.deaths(self.writes)

    def begin(self, session: Session) -> None:
        """Start a worker for a due run."""
        if session.attempts > ATTEMPTS or not self.fits:
            self.end("no worker can end the run")
            return
        own = Life(self, session, *self.fits[-1])
        if session is self.session:
            if not self.is_refused:
                own.version = self.versions(self.writes)
                own.order = own.order if self.is_steady else self.random.randrange(10**6)
            self.last = own
        Context().run(self._begin, own)

    def _begin(self, own: Life) -> None:
        life.set(own)
        self.start_worker(self._work(own))

    async def _work(self, own: Life) -> None:
        session = own.session
        held = Held(None, session.id, session.epoch, session.revision, lease_s=30, since_s=0)  # type: ignore[arg-type]
        held.lasts_until(float("inf"))
        mine, activation = self.activation(held, session.view())
        verdict: Verdict | None
        try:
            verdict = await self._definitions[session.theme].work(activation)
        except asyncio.CancelledError:
            if not own.is_dead:
                self.wrong.append("a worker was cancelled")
            return
        except Exception as error:  # noqa: BLE001 - of any kind
            verdict = Store(None, type(error).__qualname__, "failed")
        finally:
            if session is self.session:
                self._note_fit(own, activation.end)
        if mine.is_held:
            await mine.give(verdict)

    def _note_fit(self, own: Life, end: object) -> None:
        """Record whether the worker's code fits the journal of the run."""
        found = own.version, own.order
        self.is_refused = isinstance(end, Diverged)
        if not isinstance(end, Diverged):
            self.fits.append(found)
        elif self.is_steady:
            self.wrong.append(f"an open run is refused: {end.what}")
        elif found == self.fits[-1]:
            self.fits.pop()  # the run had only named steps so far, so it seemed to fit the code

    def fail(self) -> None:
        """Fail sometimes, as steps do."""
        if self.random.random() * 100 < self.failures_percent:
            raise ConnectionError

    # Functions

    async def _root(self, turn: int) -> None:
        own = life.get()
        assert own is not None
        names = Calls(self, own).names
        exec(self.codes[own.version], names)  # noqa: S102 - our own
        await awaited(names["program"](turn))

    async def _child(self, call: str) -> str:
        await awaited(self.app.step(self.take_time))
        return call

    async def _inbox(self) -> list[Any]:
        found: list[Any] = []
        while (one := await awaited(self.app.receive("note", timeout=60))) is not None:
            found.append(one)
        return found

    def called(self, id: str) -> str:
        """The call that started another run, by the run's ID."""
        found: str = msgspec.json.decode(self.cluster.sessions[id].first)["args"][0]
        return found

    @property
    def children(self) -> dict[str, str]:
        """The calls that started all other runs, by the ID of the run."""
        theme = self.child._definition.theme  # noqa: SLF001 - there is no public name
        return {
            one.id: self.called(one.id)
            for one in self.cluster.sessions.values()
            if one.theme == theme
        }

    @property
    def sent(self) -> Counter[str]:
        """The messages that have arrived at other runs."""
        found: Counter[str] = Counter()
        theme = self.inbox._definition.theme  # noqa: SLF001 - there is no public name
        for one in self.cluster.sessions.values():
            if one.theme == theme:
                notes = [each.data for each in one.messages]
                if one.phase == "done":
                    notes = msgspec.json.decode(one.chunks[0], type=list[msgspec.Raw])
                found.update(msgspec.json.decode(each, type=str) for each in notes)
        return found


_ENDED = {"done", "parked"}
