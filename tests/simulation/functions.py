"""Clients with a durable function: they start its runs, send messages to them, and execute them.

The function belongs to an `App`. The real client code executes it, but on the simulated cluster. A
worker can die before or after it writes a record, or while it does not know whether the cluster has
the record.
"""

import json
from collections.abc import Callable, Collection, Coroutine, Generator, Sequence
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

import ritornello
from ritornello.errors import UnseenMessages
from ritornello.functions.attempts.attempt import Attempt
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.execution.blocking import ThreadActivation
from ritornello.functions.execution.own_thread import blocking
from ritornello.models import SessionMessage, SessionView
from ritornello.runs.records import Record, encoded
from ritornello.verdicts import Finish, Store, Verdict
from ritornello_cluster.failures import TimedOut
from ritornello_state import Cause, Failure, OnConflict, Result, Sent, Session
from ritornello_state import operations as ask
from tests.simulation.checks import ViolationError
from tests.simulation.clients import TIMEOUT_S, WORK, Client
from tests.simulation.node import SimNode
from tests.simulation.runs import NAME, POLICY, THEME

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

GROUPS = {b"a": "x", b"b": "x", b"c": "y", b"d": "y", b"e": ""}  # the group of each run, by key
PARTS = ("step", "step", "step", "nap", "sleep", "get", "get", "anew")
DAY_MS = 24 * 3_600_000
TROUBLE = 0.02  # probability of each kind of fault
STALL_S = 5.0  # longer than a lease and its grace
UNSURE = {"no_leader", "timed_out", "stopping", "overloaded"}
LOST = {"lease_lost", "session_not_found"}
NO_RUN = {"session_not_found", "wrong_phase"}  # the key has no run, or only a finished one
CAUSES = {one: one.name.lower() for one in Cause} | dict.fromkeys(
    (Cause.REPEATED, Cause.PAUSES_GROUP), "requested"
)
WORK_LIMITS = (("max_active_per_group", 2), ("max_starts_per_minute", 3000))


class Died(BaseException):
    """A worker has died, or has lost its run."""


class Waiting:
    """An awaitable answer. `begin` is called with the callback that receives the answer."""

    def __init__(self, begin: Callable[[Callable[[Any], None]], object]) -> None:
        self.begin = begin

    def __await__(self) -> Generator[Waiting, Any, Any]:
        return (yield self)


def play(work: Coroutine[Waiting, Any, object]) -> None:
    """Run a coroutine until it ends, in virtual time."""
    context = copy_context()

    def go_on(answer: Any) -> None:
        try:
            waiting = context.run(work.send, answer)
        except StopIteration, Died:
            return
        waiting.begin(go_on)

    go_on(None)


class Caller(Client):
    """A client whose coroutines wait in virtual time."""

    async def pause(self, seconds: float) -> None:
        await Waiting(lambda then: self.later(seconds, then, None))

    async def answer(self, node: SimNode | None, operation: ask.Operation) -> Any:
        """The answer of a node, or a timeout."""
        if node is None:
            return TimedOut(was_sent=False, waited_ms=0)
        is_over = False

        def begin(then: Callable[[Any], None]) -> None:
            def once(result: Result) -> None:
                nonlocal is_over
                if not is_over:
                    is_over = True
                    then(result)

            self.later(TIMEOUT_S + 0.1, once, TimedOut(was_sent=True, waited_ms=0))
            self.ask(node, operation, once)

        return await Waiting(begin)


class Program(Caller):
    """Starts runs, sends messages, and executes runs that are ready."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, name)
        self.runs = cluster.runs
        self.app = ritornello.App(guard=False)
        self.app.function(name=NAME, max_attempts=1000, keep=0.3)(self.walk)
        (self.definition,) = self.app._definitions  # noqa: SLF001
        play(self.main())

    # The function

    async def walk(self, run: str, shape: list[str], told: list[str | int | None]) -> list[Any]:
        """The durable function. Executes the parts in `shape`, and returns the result of each."""
        app = self.app
        for number, part in enumerate(shape, 1):
            match part:
                case "step":
                    told.append(await app.step(self.do, run, told))
                case "get":
                    told.append(await app.receive("number", timeout=0.5))
                case "nap":
                    await app.sleep(0.05)
                case "sleep":
                    await app.sleep(1.1)
                case "anew":
                    app.restart(run, shape[number:], told)
        while (message := await app.receive("number", timeout=0.1)) is not None:
            told.append(message)
        return told

    def do(self, run: str, told: list[str | int | None]) -> str:
        answer = self.runs.do(run, told)
        if self.random.random() < TROUBLE:
            raise ConnectionError
        return answer

    # Calling the function

    async def main(self) -> None:
        """Wait until the cluster supports functions, and use them until all runs have ended."""
        await self.pause(1)
        for operation in (ask.NameTheme(THEME, NAME), ask.SetPolicy(THEME, POLICY)):
            while await self.answer(self.node(), operation) is not None:
                if self.runs.is_closing:
                    return
                await self.pause(0.3)
        await self.answer(self.node(), ask.SetPolicy(WORK, WORK_LIMITS))
        for theme in (WORK, THEME) if self.random.random() < 0.5 else ():  # refused below level 9
            await self.answer(self.node(), ask.SetPolicy(theme, (("take_turns", 1),)))
        while not self.runs.is_over:
            play(self.acquire())
            if not self.runs.is_closing and self.random.random() < 0.5:
                play(self.call())
            await self.pause(self.random.expovariate(8))

    async def call(self) -> None:
        """Start a run, or send a message, which may also start a run."""
        number = self.runs.begin_call()
        key = self.random.choice(list(GROUPS))
        shape = self.random.choices(PARTS, k=self.random.randint(0, 5))
        args = (f"run {number}", shape, [])
        first = json.dumps({"function": NAME, "args": args}).encode()
        start = self.random.choice((None, first))
        operation: ask.Operation
        if self.random.random() < 0.3:
            how = OnConflict.RETURN_EXISTING
            operation = ask.New(
                THEME, key, first, repeat_after_ms=0, on_conflict=how, group=GROUPS[key]
            )
        else:
            operation = ask.Send((THEME, key), "number", b"%d" % number, start)
        once = ask.Idempotent(self.random.randbytes(8), DAY_MS, operation)
        while is_unsure(result := await self.answer(self.node(), once)):
            await self.pause(0.2)
        await self.pause(0)  # gives `Runs` time to check the log
        if isinstance(result, Sent):
            self.runs.sent(result.session_id, result.number, number)
        elif isinstance(result, Failure) and (start or result.code not in NO_RUN):
            raise ViolationError(f"{operation}: {result}")
        self.runs.calls -= 1

    # Executing runs

    async def acquire(self) -> None:
        """Acquire runs that are ready, and execute them."""
        node = self.node()
        if node is None or node.replica is None:
            return
        theme = node.replica.machine.theme(THEME)
        if theme is None or not theme.can_serve:
            return
        found = await self.answer(node, ask.Acquire((THEME,), 2))
        if isinstance(found, tuple) and node.replica is not None:
            for one in found:
                session = node.replica.machine.session(one.session_id)
                if session is not None and session.epoch == one.epoch:  # no newer epoch yet
                    play(self.work(Held(self, node, session)))

    async def work(self, held: Held) -> None:
        """Execute the function once, from its beginning."""
        try:
            verdict = await Attempt(self.definition, held, Execution).work()
        except ConnectionError:
            verdict = Store(None, "ConnectionError", "failed")
        await held.give(verdict)


def is_unsure(result: Any) -> bool:
    return isinstance(result, Failure) and result.code in UNSURE


class Execution(ThreadActivation):
    """One execution of the function, whose coroutines wait in virtual time."""

    async def _call(self, function: Callable[[], Any]) -> Any:
        blocking.discard(self)  # it has no thread, and the simulation may end before it does
        try:
            return await function()
        except Died:
            self.scheduler.stop(Died(), at_once=True)
            raise


class Held(RunBackend):
    """A run that a program holds in the simulated cluster."""

    def __init__(self, program: Program, node: SimNode, session: Session) -> None:
        assert node.replica is not None
        self.program = program
        self.node = node
        self.id = session.session_id
        self.epoch = session.epoch
        self.revision = session.revision
        self._given_s = program.cluster.world.now_s
        history = [
            ritornello.Cause(
                cause=CAUSES[one.cause], reason="", times=one.times, first_ms=0, last_ms=0
            )
            for one in session.history
        ]
        view = SessionView(
            id=str(self.id),
            theme=session.theme.theme_id,
            key=None,
            phase="active",
            epoch=session.epoch,
            revision=session.revision,
            attempts=session.attempts,
            priority=session.priority,
            created_ms=session.created_ms,
            updated_ms=node.replica.machine.now_ms,
            due_ms=None,
            lease_ms=None,
            deadline_ms=None,
            size_bytes=0,
            history=tuple(history),
            chunks=tuple(session.chunks),
            messages=self._messages(),
        )
        super().__init__(view)

    async def link(self, *_: object, **__: object) -> None:
        """Answer like a cluster without links."""

    def _messages(self) -> tuple[SessionMessage, ...]:
        if self.node.replica is None:
            raise Died
        found = self.node.replica.machine.messages(self.id)
        self.program.runs.seen[self.id, self.epoch] = found[-1].number + 1 if found else 0
        return tuple(
            SessionMessage(number=one.number, name=one.name, data=one.data, at_ms=max(one.at_ms, 0))
            for one in found
        )

    @property
    def now_ms(self) -> int:
        passed_s = self.program.cluster.world.now_s - self._given_s
        return self.view.updated_ms + round(1000 * passed_s)

    async def pause(self, seconds: float) -> None:
        await self.program.pause(seconds)

    async def append(self, records: Sequence[Record]) -> None:
        for one in records:
            where = self.id, self.epoch, encoded(one, self.now_ms, ""), self.revision
            self.revision = await self._do(ask.Append(*where))

    async def replace(self, call: bytes, taken: Collection[int]) -> None:
        where = self.id, self.epoch, call, self.revision
        self.revision = await self._do(ask.Replace(*where, tuple(taken)))

    async def read_messages(self, first: int) -> tuple[SessionMessage, ...]:  # noqa: ARG002
        await self._do(ask.Barrier())  # makes the node apply all acknowledged operations
        return self._messages()

    async def give(self, verdict: Verdict | None) -> None:
        where = self.id, self.epoch
        match verdict:
            case None:
                return
            case Finish(bytes(result), float(keep), seen):
                await self._do(ask.Finish(*where, result, round(1000 * keep), seen))
            case Store(after, _, _, int(seen)):
                await self._do(ask.Await(*where, seen, _ms(after)))
            case Store(after, reason, cause):
                await self._do(ask.Store(*where, _ms(after), Cause[cause.upper()], reason))
            case _:
                raise ViolationError(f"a run ends with {verdict}")

    async def _do(self, operation: ask.Operation) -> Any:
        """Submit an operation. Sometimes the worker dies before or after the operation."""
        program = self.program
        trouble = None if program.runs.is_closing else program.random.random() // TROUBLE
        if trouble == 0:
            raise Died
        if trouble == 1:
            await program.pause(STALL_S)
        while True:
            result = await program.answer(self.node, operation)
            if trouble == 2:
                raise Died
            if not isinstance(result, Failure):
                return result
            if result.code == "unseen_messages":
                raise UnseenMessages({"outcome": "not_applied"})
            if result.code not in UNSURE | LOST:
                raise ViolationError(f"{operation}: {result}")
            if result.code in LOST or result.outcome == "unknown":
                raise Died
            await program.pause(0.1)


def _ms(seconds: float | None) -> int | None:
    return None if seconds is None else round(1000 * seconds)
