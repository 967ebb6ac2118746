"""Clients with a function that returns without receiving all its messages.

The real client code executes it. Its runs also fail, restart, and are parked, cancelled and erased.
"""

import json
from contextvars import ContextVar
from typing import TYPE_CHECKING

import ritornello
from ritornello.errors import UnseenMessages
from ritornello.functions.attempts.attempt import Attempt
from ritornello.verdicts import Finish, Store, Verdict
from ritornello_state import Failure
from ritornello_state import operations as ask
from ritornello_state.levels import LEVEL_15
from tests.simulation.checks import ViolationError
from tests.simulation.conversations import FUNCTION, RUNS, Account, Turn
from tests.simulation.functions import LOST, Died, Execution, Held
from tests.simulation.node import SimNode
from tests.simulation.talkers import TROUBLE, Talker

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

PARTS = ("receive", "receive", "receive", "step", "sleep", "restart")
PARKS = 0.1  # share of turns that park the run

_held: ContextVar[HeldRun] = ContextVar("held")


class Listener(Talker):
    """Sends messages to runs, and executes the runs that are ready."""

    theme = RUNS

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.runs = cluster.runs
        self.app = ritornello.App(guard=False)
        self.app.function(name=FUNCTION, max_attempts=1000, keep=0.5)(self.listen)
        (self.definition,) = self.app._definitions  # noqa: SLF001
        super().__init__(cluster, name)

    async def listen(self, shape: list[str], before_restart: list[int]) -> None:
        app = self.app
        held = _held.get()
        messages = list(before_restart)
        for message in messages:
            self.conversations.received(message, held.turn)

        for count, part in enumerate(shape, 1):
            match part:
                case "receive":
                    message = await app.receive("said", timeout=0.2)
                    if message is not None:
                        messages.append(message)
                        self.conversations.received(message, held.turn)
                case "step":
                    await app.step(self.work)
                case "sleep":
                    await app.sleep(0.2)
                case "restart":
                    app.restart(shape[count:], messages)

    def work(self) -> None:
        if self.random.random() < TROUBLE:
            raise ConnectionError

    def preparations(self) -> list[ask.Operation]:
        return [ask.NameTheme(RUNS, FUNCTION), *super().preparations()]

    def start_data(self) -> bytes:
        shape = self.random.choices(PARTS, k=self.random.randint(0, 3))
        shape.append(self.random.choice(("step", "step", "receive")))
        call = {"function": FUNCTION, "args": (shape, [])}
        return json.dumps(call, separators=(",", ":")).encode()

    def acquisition(self, node: SimNode) -> ask.Operation:  # noqa: ARG002
        return ask.Acquire((RUNS,))

    async def hold(self) -> None:
        """Like a real worker, take no work before the cluster has today's level."""
        if all(node.replica.machine.level >= LEVEL_15 for node in self.cluster.up()):
            await super().hold()

    async def take_turn(self, node: SimNode, turn: Turn) -> None:
        if self.random.random() < PARKS:
            await self.park(turn)
            return

        session_id, epoch = turn
        held = HeldRun(self, node, node.replica.machine.session(session_id))
        held.account.last_epoch = max(held.account.last_epoch, epoch)
        _held.set(held)
        try:
            verdict = await Attempt(self.definition, held, Execution).work()
        except ConnectionError:
            verdict = Store(None, "ConnectionError", "failed")
        await held.give(verdict)


class HeldRun(Held):
    """A run whose end lists the messages that it has received."""

    received: tuple[int, ...] | None = None

    @property
    def turn(self) -> Turn:
        return self.id, self.epoch

    @property
    def account(self) -> Account:
        return self.program.conversations.accounts[self.id]

    def cover(self, received: list[int]) -> None:
        self.received = tuple(received)

    async def give(self, verdict: Verdict | None) -> None:
        if not isinstance(verdict, Finish):
            await super().give(verdict)
            return

        program = self.program
        await program.pause(program.random.uniform(0, 0.3))  # lets more messages come
        operation: ask.Operation = ask.Finish(*self.turn, b"null", 500, verdict.seen)
        if self.received is not None:
            operation = ask.Received(self.received, operation)

        answer = await program.insist(operation)
        if not isinstance(answer, Failure):
            return
        if answer.code in LOST:
            raise Died
        if answer.code == "unseen_messages" and verdict.seen is not None:
            raise UnseenMessages({"outcome": "not_applied"})
        raise ViolationError(f"{operation}: {answer}")
