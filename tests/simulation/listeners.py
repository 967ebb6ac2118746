"""Clients with a function that returns without receiving all its messages.

The real client code executes it. Its runs also fail, restart, and are parked, cancelled and erased.
"""

import json
import re
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import TYPE_CHECKING
from unittest.mock import patch

import ritornello
from ritornello.errors import UnseenMessages
from ritornello.functions.attempts import unreceived
from ritornello.functions.attempts.attempt import Attempt
from ritornello.verdicts import Finish, Store, Verdict
from ritornello_state import Failure
from ritornello_state import operations as ask
from ritornello_state.old_levels import VERDICTS_LEVEL
from tests.simulation.checks import ViolationError
from tests.simulation.conversations import FUNCTION, RUNS, Account, Turn
from tests.simulation.functions import LOST, Died, Execution, Held
from tests.simulation.node import SimNode
from tests.simulation.talkers import TROUBLE, Talker, count_dropped

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

PARTS = ("receive", "receive", "receive", "step", "sleep", "restart")
PARKS = 0.1  # share of turns that park the run

_held: ContextVar["HeldRun"] = ContextVar("held")


def counting_warnings() -> AbstractContextManager[object]:
    """Count each warning of dropped messages, although a worker logs only a function's first."""

    def count(_subject: object, text: str, *_: object, **__: object) -> None:
        _held.get().account.by_worker += int(re.findall(r"dropped (\d+)", text)[0])

    return patch.object(unreceived, "warn_once", count)


class Listener(Talker):
    """Sends messages to runs, and executes the runs that are ready."""

    theme = RUNS

    def __init__(self, cluster: "Cluster", name: str) -> None:
        self.runs = cluster.runs
        self.app = ritornello.App(guard=False)
        self.app.function(name=FUNCTION, attempts=1000, keep=0.5)(self.listen)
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
                    await app.step(self.work, is_last=count == len(shape) and "receive" in shape)
                case "sleep":
                    await app.sleep(0.2)
                case "restart":
                    app.restart(shape[count:], messages)

    def work(self, *, is_last: bool) -> None:
        held = _held.get()
        if is_last and held.level >= VERDICTS_LEVEL and held.account.last_step_s is None:
            held.account.last_step_s = self.cluster.world.now_s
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

    async def take_turn(self, node: SimNode, turn: Turn) -> None:
        if self.random.random() < PARKS:
            await self.park(turn)
            return

        session_id, epoch = turn
        held = HeldRun(self, node, node.replica.machine.session(session_id))
        held.level = node.replica.machine.level
        held.account.last_epoch = max(held.account.last_epoch, epoch)
        _held.set(held)
        try:
            verdict = await Attempt(self.definition, held, Execution).work()
        except ConnectionError:
            verdict = Store(None, "ConnectionError", "failed")
        await held.give(verdict)


class HeldRun(Held):
    """A run whose worker lives to see the response to its end, so that it can warn."""

    @property
    def turn(self) -> Turn:
        return self.id, self.epoch

    @property
    def account(self) -> Account:
        return self.program.conversations.accounts[self.id]

    async def give(self, verdict: Verdict | None) -> None:
        if isinstance(verdict, Finish):
            await self._finish(verdict, None)
        else:
            await super().give(verdict)

    async def end(self, verdict: Finish, handled: int) -> int | None:
        if self.node.replica is None:
            raise Died
        if self.node.replica.machine.level >= VERDICTS_LEVEL:
            return await self._finish(verdict, handled)
        self.account.is_exempt = self.program.conversations.from_level >= VERDICTS_LEVEL
        return await super().end(verdict, handled)

    async def _finish(self, verdict: Finish, handled: int | None) -> int:
        program = self.program
        await program.pause(program.random.uniform(0, 0.3))  # lets more messages come late
        operation: ask.Operation = ask.Finish(*self.turn, b"null", 500, verdict.seen)
        if handled is not None:
            operation = ask.Handled(handled, operation)

        answer = await program.insist(operation)
        if not isinstance(answer, Failure):
            self.account.by_response = count_dropped(answer)
            return count_dropped(answer)
        if answer.code in LOST:
            raise Died
        if answer.code == "unseen_messages" and handled is None:
            raise UnseenMessages({"outcome": "not_applied"})
        raise ViolationError(f"{operation}: {answer}")
