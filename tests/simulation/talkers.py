"""Clients that send messages to plain sessions, hold these, and give all kinds of verdicts.

They repeat each request with an idempotency key until it has an answer. So `Conversations` knows
which verdicts were applied.
"""

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from ritornello_state import Backoff, Cause, Failure, Phase, Sent, StateMachine
from ritornello_state import operations as ask
from ritornello_state.levels import LEVEL_15
from ritornello_state.limits import DAY_MS
from ritornello_state.old_levels import INBOXES_LEVEL, VERDICTS_LEVEL
from ritornello_state.results import Done
from tests.simulation.checks import ViolationError
from tests.simulation.conversations import CHATS, KEYS, Fate, Turn
from tests.simulation.functions import LOST, NO_RUN, STALL_S, Caller, Waiting, is_unsure, play
from tests.simulation.node import SimNode

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

POLICY = (
    ("lease_ms", 1_000),
    ("repeat_ms", 100),
    ("backoff", Backoff.FIXED),
    ("keep_parked_ms", 1_000),
)
ENDINGS = (*("store", "remove", "finish") * 4, "park", "fail", "shutdown", "abort")
TROUBLE = 0.03  # probability that a holder dies, and that it outlasts its lease
CANCELS = 0.03  # probability in each round that a session is cancelled or erased
WITHOUT_MESSAGES = 0.15  # share of turns whose holder gets no messages
IGNORES = 0.15  # share of turns whose holder reads no message
LOST_ANSWERS = 0.1  # share of answers that do not reach the client


class Talker(Caller):
    """Sends messages, and holds the sessions that are ready."""

    theme = CHATS

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, name)
        self.conversations = cluster.conversations
        play(self.main())

    async def main(self) -> None:
        """Wait until the cluster has inboxes, and talk until no message is left."""
        while not any(node.replica.machine.level >= INBOXES_LEVEL for node in self.cluster.up()):
            await self.pause(0.3)
        for operation in self.preparations():
            while is_unsure(refusal := await self.answer(self.node(), operation)):
                await self.pause(0.1)
            if refusal is not None:
                raise ViolationError(f"{operation}: {refusal}")

        while not self.conversations.is_over:
            play(self.counted(self.hold()))
            if not self.conversations.is_closing and self.random.random() < 0.6:
                play(self.counted(self.send()))
            if not self.conversations.is_closing and self.random.random() < CANCELS:
                play(self.counted(self.cancel()))
            await self.pause(self.random.expovariate(15))

    def preparations(self) -> list[ask.Operation]:
        return [ask.SetPolicy(self.theme, POLICY)]

    async def counted(self, call: Coroutine[Waiting, Any, None]) -> None:
        self.conversations.calls += 1
        try:
            await call
        finally:
            self.conversations.calls -= 1

    async def insist(self, operation: ask.Operation) -> Any:
        """Repeat an operation at random nodes, until one of them answers."""
        once = ask.Idempotent(self.random.randbytes(8), DAY_MS, operation)
        while True:
            answer = await self.answer(self.node(), once)
            if not is_unsure(answer) and self.random.random() >= LOST_ANSWERS:
                return answer
            await self.pause(0.1)

    def start_data(self) -> bytes:
        return self.random.choice((b"", b"start"))

    def new_message(self, key: bytes, start: bytes | None) -> tuple[ask.Send, Fate]:
        fate = Fate((self.theme, key), start is not None)
        data = b"%d" % len(self.conversations.fates)
        self.conversations.fates.append(fate)
        return ask.Send(fate.target, "said", data, start), fate

    async def send(self) -> None:
        start = self.random.choice((None, self.start_data()))
        operation, fate = self.new_message(self.random.choice(KEYS), start)
        answer = await self.insist(operation)
        if isinstance(answer, Sent):
            fate.session_id = max(fate.session_id, answer.session_id)
        elif fate.has_start or answer.code not in NO_RUN:
            raise ViolationError(f"{fate}: {answer}")

    async def cancel(self) -> None:
        """Remove or erase a session without holding it."""
        node = self.node()
        session = node and node.replica.machine.session((self.theme, self.random.choice(KEYS)))
        if session is None:
            return

        session_id = session.session_id
        self.conversations.accounts[session_id].may_be_discarded = True
        # To cancel an active run, a client uses the epoch that it has read.
        epoch = session.epoch if session.phase is Phase.ACTIVE and self.theme != CHATS else None
        operations = ask.Remove(session_id, epoch), ask.Erase((session_id,), 30 * DAY_MS)
        await self.answer(node, self.random.choice(operations))

    def acquisition(self, node: SimNode) -> ask.Operation:
        """An Acquire, now and then in a form whose response has no messages."""
        acquire = ask.Acquire((CHATS,))
        level = node.replica.machine.level
        if level < VERDICTS_LEVEL or self.random.random() >= WITHOUT_MESSAGES:
            return acquire
        if self.random.random() < 0.5:
            return ask.WithoutMessages(acquire)
        return ask.Txn((acquire,))

    async def hold(self) -> None:
        """Acquire a session if one is ready, work for a while, and end the turn."""
        node = self.node()
        theme = node and node.replica.machine.theme(self.theme)
        if theme is None or not theme.can_serve:
            return
        operation = self.acquisition(node)
        answer = await self.answer(node, operation)
        if isinstance(answer, Done):
            (answer,) = answer.results
        if isinstance(answer, Failure) or not answer or self.random.random() < TROUBLE:
            return
        (acquired,) = answer
        await self.pause(0)  # lets `Conversations` see the batch first
        session = node.replica and node.replica.machine.session(acquired.session_id)
        if session is None or session.epoch != acquired.epoch or session.phase is not Phase.ACTIVE:
            return

        turn = acquired.session_id, acquired.epoch
        if isinstance(operation, ask.Acquire):
            await self.take_turn(node, turn)
        else:
            await self.end_turn(turn, None)

    async def take_turn(self, node: SimNode, turn: Turn) -> None:
        machine = node.replica.machine
        ignores = machine.level >= LEVEL_15 and self.random.random() < IGNORES
        handled = 0 if ignores else self.receive(machine, turn)
        stalls = self.random.random() < TROUBLE
        await self.pause(STALL_S if stalls else self.random.uniform(0, 0.3))
        if ignores:
            await self.complete(turn, ask.Remove(*turn), 0)
        else:  # `handled` is optional
            await self.end_turn(turn, self.random.choice((handled, None)))

    def receive(self, machine: StateMachine, turn: Turn) -> int:
        """Get the messages that a front end would hand out. Returns the value for `Handled`."""
        session_id, _ = turn
        handled = 0
        for message in machine.messages(session_id):
            if message.number < machine.first_unseen(session_id):
                self.conversations.received(int(message.data), turn)
                handled = message.number + 1
        return handled

    async def end_turn(self, turn: Turn, handled: int | None) -> None:
        match self.random.choice(ENDINGS):
            case "store" if handled is None:
                await self.insist(ask.Store(*turn, 100))
            case "store":
                await self.complete(turn, ask.Store(*turn, DAY_MS), handled)
            case "remove":
                await self.complete(turn, ask.Remove(*turn), handled)
            case "finish":
                keep_ms = self.random.choice((0, 500))
                await self.complete(turn, ask.Finish(*turn, b"result", keep_ms), handled)
            case "park":
                await self.park(turn)
            case "fail":
                await self.insist(ask.Store(*turn, self.random.choice((0, None)), Cause.FAILED))
            case "shutdown":
                await self.insist(ask.Store(*turn, cause=Cause.SHUTDOWN))
            case "abort":
                # The Append fails, because the verdict has ended the turn.
                verdict = self.random.choice((ask.Store(*turn), ask.Remove(*turn)))
                await self.insist(ask.Txn((_covering(verdict, handled), ask.Append(*turn, b"!"))))
                await self.insist(ask.Store(*turn, cause=Cause.FAILED))

    async def park(self, turn: Turn) -> None:
        """Park a session, and unpark it or let it expire."""
        session_id, _ = turn
        await self.insist(ask.Park(*turn))
        if self.random.random() < 0.5:
            await self.pause(0.3)
            await self.insist(ask.Unpark(session_id))

    async def complete(self, turn: Turn, verdict: ask.Operation, handled: int | None) -> None:
        """Give a verdict after which the messages of this turn must not come again."""
        account = self.conversations.accounts[turn[0]]
        operation = _covering(verdict, handled)
        fate = None
        if self.random.random() < 0.3:
            operations = [ask.Replace(*turn, b"state"), operation]
            if not self.conversations.is_closing and self.random.random() < 0.5:
                send, fate = self.new_message(account.target[1], b"again")  # reuses the key
                operations.append(send)
            operation = ask.Txn(tuple(operations))
        answer = await self.insist(operation)

        if isinstance(answer, Failure):
            code = answer.cause.code if answer.code == "txn_aborted" else answer.code
            if code == "unseen_messages" and account.level < LEVEL_15:
                await self.complete(turn, ask.Store(*turn, DAY_MS), handled)
            elif code not in LOST:
                raise ViolationError(f"{operation}: {answer}")
            return

        self.conversations.completed.add(turn)
        if fate is not None:
            sent = answer.results[-1]
            fate.session_id = max(fate.session_id, sent.session_id)
            fate.has_begun_session |= sent.created  # although the older messages go first


def _covering(verdict: ask.Operation, handled: int | None) -> ask.Operation:
    return verdict if handled is None else ask.Handled(handled, verdict)
