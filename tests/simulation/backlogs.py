"""Producers fill a small state until they are refused. Then the backlog must drain.

Each kind of handler has to add data before it can end its session. Results are checked too: only
those that have lost their key may be evicted, and they never take the state far above its limit.
"""

from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Any

from ritornello_state import Applied, Backoff, Cause, Failure, Phase, StateMachine
from ritornello_state import operations as ask
from ritornello_state.events import EventKind
from ritornello_state.limits import DAY_MS, MIB
from ritornello_state.records import Message
from tests.simulation.checks import ViolationError
from tests.simulation.conversations import Turn
from tests.simulation.functions import LOST, UNSURE, Caller, is_unsure, play

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

JOBS, REPLIES, RESULTS, DECLARED = range(4, 8)
HANDLERS = ("conversation", "pipeline", "replies", "steps", "sleeps")
POLICY = (("lease_ms", 1_000), ("repeat_ms", 500), ("backoff", Backoff.FIXED), ("max_attempts", 0))
STALL_S = 15.0  # the longest time that a backlog may stand still in a healthy cluster
RESULT_BYTES = 30_000
LARGE_RESULT_BYTES = 300_000  # of the handler "results", which keeps them for `KEEP_MS`
KEEP_MS = 2_000
BUSY_KEY = b"busy"


@dataclass(frozen=True, slots=True)
class Workload:
    """What fills the state."""

    handler: str
    message_bytes: int = 8_000
    keys: int = 10_000
    slots: int = 16  # sessions in one Acquire
    has_function: bool = False  # a declared function changes the bounds
    has_outage: bool = False  # whether the first attempt of each session fails
    renewals: int = 0  # how many kept results a busy key leaves before the backlog begins


class Backlog(Caller):
    """Fills the state, and then works off its sessions."""

    def __init__(self, cluster: Cluster, workload: Workload) -> None:
        super().__init__(cluster, "backlog")
        self.workload = workload
        self.is_full = False
        self.sent = 0
        self.evicted = 0
        self._open: set[int] = set()
        self._progress_s = 0.0
        self._bound_bytes = 0
        self._was_within_bound = False
        self._index = 0
        self._newest: dict[bytes, int] = {}  # the session of each key of `RESULTS`
        play(self.main())

    @property
    def is_over(self) -> bool:
        return self.is_full and not self._open

    def applied(self, machine: StateMachine, applied: Applied) -> None:
        """Follow the events of a batch, when the first node has applied it."""
        if applied.index <= self._index:
            return
        self._index = applied.index
        self.evicted += len(applied.evicted)
        if machine.evictable_bytes and machine.size_bytes + machine.evictable_bytes > MIB:
            raise ViolationError("results without a key take the state above its limit")
        if self.is_full:
            self._check_bound(machine, applied)

        for kind, session_id, theme, key, _ in applied.raw_events:
            if theme == RESULTS and kind is EventKind.CREATED:
                self._newest[key] = session_id
            elif theme == RESULTS and kind is EventKind.REMOVED:
                if session_id in self._newest.values():
                    raise ViolationError(f"the result of {key!r} is evicted with its key")
                if (session_id, theme) not in applied.evicted:
                    raise ViolationError(f"result {session_id} is evicted silently")
            elif theme in {JOBS, REPLIES} and kind is EventKind.CREATED:
                self._open.add(session_id)
            elif theme in {JOBS, REPLIES} and kind is EventKind.REMOVED:
                self._open.remove(session_id)
                self._progress_s = self.cluster.world.now_s

    def _check_bound(self, machine: StateMachine, applied: Applied) -> None:
        """Only sessions that were delivered while the state was within its bound may exceed it."""
        result_bytes = LARGE_RESULT_BYTES + 1_000
        if self._was_within_bound:
            kinds = [event[0] for event in applied.raw_events]
            self._bound_bytes += kinds.count(EventKind.ACQUIRED) * result_bytes
        if machine.size_bytes > self._bound_bytes > 0:
            raise ViolationError(f"results take the state to {machine.size_bytes} bytes")

        self._was_within_bound = machine.size_bytes <= machine.overflow_bytes
        if self._was_within_bound:
            theme = machine.theme(JOBS)
            active = 0 if theme is None else theme.counts[Phase.ACTIVE]
            self._bound_bytes = machine.overflow_bytes + active * result_bytes

    async def main(self) -> None:
        await self.pause(1)
        await self.insist(ask.SetLimits((("state_bytes", MIB),)))
        for theme in (JOBS, REPLIES):
            await self.insist(ask.SetPolicy(theme, POLICY))
        if self.workload.has_function:
            await self.insist(ask.Declare(b"worker", new=((DECLARED, "other", 0, 0, b"{}"),)))
        for key in (b"quiet", *[BUSY_KEY] * self.workload.renewals):
            await self.renew(key)
        await self.fill()

        while not self.is_over:
            now_s = self.cluster.world.now_s
            if self.cluster.is_faulty:
                self._progress_s = now_s
            elif now_s > self._progress_s + STALL_S:
                raise ViolationError(f"{len(self._open)} sessions do not drain: {self.workload}")
            play(self.acquire())
            await self.pause(0.1)

    # Producers

    async def renew(self, key: bytes) -> None:
        target = RESULTS, key
        sent = await self.insist(ask.Send(target, "said", b"", b""))
        if isinstance(sent, Failure):
            raise ViolationError(f"one key has filled the cluster: {sent}")
        held = await self.insist(ask.AcquireSession(target))
        await self.insist(ask.Finish(target, held.epoch, bytes(RESULT_BYTES), 30 * DAY_MS))

    async def fill(self) -> None:
        """Send ever less at a time, until not even an empty message fits."""
        workload = self.workload
        keys = (b"%d" % (number % workload.keys) for number in count())
        data = bytes(workload.message_bytes)
        for messages in ([data] * 16, [data], [b""]):
            while True:
                sends = [ask.Send((JOBS, next(keys)), "said", data, b"0") for data in messages]
                answer = await self.answer(self.node(), ask.Txn(tuple(sends)))
                if not isinstance(answer, Failure):
                    self.sent += len(sends)
                elif answer.code not in UNSURE:
                    break
        self.is_full = True

    # Holders

    async def acquire(self) -> None:
        node = self.node()
        answer = await self.answer(node, ask.Acquire((JOBS, REPLIES), self.workload.slots))
        for acquired in () if isinstance(answer, Failure) else answer:
            machine = node.replica.machine
            session = machine.session(acquired.session_id)
            if session is None or session.phase is not Phase.ACTIVE:
                continue

            turn = acquired.session_id, acquired.epoch
            operations: list[ask.Operation]
            if session.theme.theme_id == REPLIES:
                operations = [ask.Remove(*turn)]
            elif self.workload.has_outage and session.attempts == 1:
                operations = [ask.Store(*turn, 5_000, Cause.FAILED, "ConnectionError")]
            else:
                operations = self.handle(turn, session.chunks, [*machine.messages(turn[0])])
            play(self.submit(turn, operations))

    def handle(self, turn: Turn, chunks: list[bytes], messages: list[Message]) -> list[Any]:
        """The requests of a handler, as in the recipes of the manual."""
        if not messages:
            return [ask.Remove(*turn)]
        handled = messages[-1].number + 1
        remove = ask.Handled(handled, ask.Remove(*turn))
        reply = ask.New(REPLIES, data=bytes(600), repeat_after_ms=0)

        match self.workload.handler:
            case "conversation":
                store = ask.Handled(handled, ask.Store(*turn, 500))
                return [ask.Txn((ask.Replace(*turn, bytes(1_500)), store))]
            case "pipeline":
                return [ask.Txn((reply, remove))]
            case "replies":
                counts = range(int(chunks[0]) + 1, handled + 1)
                saves = [ask.Replace(*turn, b"%d" % answered) for answered in counts]
                return [*(ask.Txn((reply, save)) for save in saves), remove]
            case "results":
                return [ask.Handled(handled, ask.Finish(*turn, bytes(LARGE_RESULT_BYTES), KEEP_MS))]
            case "sleeps":  # all sessions grow before the first one ends
                verdict = remove if chunks[1:] else ask.Store(*turn, 7_000)
                return [ask.Append(*turn, bytes(400)), verdict]
            case _:
                return [*[ask.Append(*turn, bytes(700))] * (3 - len(chunks)), remove]

    async def submit(self, turn: Turn, operations: list[ask.Operation]) -> None:
        """Submit requests until one is refused, which fails the attempt."""
        for operation in operations:
            # Like the client, give only transactions an idempotency key.
            if isinstance(operation, ask.Txn):
                answer = await self.insist(operation)
            else:
                answer = await self.answer(self.node(), operation)
            if isinstance(answer, Failure):
                if answer.code not in LOST:
                    failed = ask.Store(*turn, None, Cause.FAILED, "LimitExceeded")
                    await self.answer(self.node(), failed)
                return

    async def insist(self, operation: ask.Operation) -> Any:
        """Repeat an operation until a node responds."""
        if not isinstance(operation, ask.SetLimits):
            operation = ask.Idempotent(self.random.randbytes(8), DAY_MS, operation)
        while is_unsure(answer := await self.answer(self.node(), operation)):
            await self.pause(0.1)
        return answer
