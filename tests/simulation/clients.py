"""Simulated clients, which remember all answers and check them."""

from collections import defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ritornello_state import Acquired, Created, Failure, OnConflict, Phase, Result, encode
from ritornello_state.old_levels import DEFAULTS_LEVEL
from ritornello_state.operations import (
    Acquire,
    Append,
    Cause,
    Heartbeat,
    New,
    Operation,
    Remove,
    SetDefaults,
    SetPolicy,
    Store,
)
from tests.simulation.checks import ViolationError
from tests.simulation.node import SimNode

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

LEDGERS, WORK = 1, 2
LEASE_MS = 2_000
HEARTBEAT_S = 0.4
TIMEOUT_S = 4.0


class Client:
    """A client that sends each operation to a random node that is up."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.random = cluster.world.random
        self.is_active = True

    def node(self) -> SimNode | None:
        """A random node that is up."""
        up = [node for node in self.cluster.nodes.values() if node.is_up]
        return self.random.choice(up) if up else None

    def ask(
        self, node: SimNode, operation: Operation, then: Any, *, is_ending: bool = False
    ) -> None:
        """Submit an operation to a node. `then` is never called if the node dies first."""
        replica, host = node.replica, node.host
        if replica is None or host is None:
            return
        self.cluster.asked += 1
        answered = self.guarded(then)
        host.run(
            lambda: replica.queue.submit(
                encode(operation), answered, TIMEOUT_S, is_ending=is_ending
            )
        )

    def guarded(self, then: Callable[[Result], object]) -> Callable[[Result], None]:
        """Let errors of `then` end the simulation, since a node would only log them."""

        def answered(result: Result) -> None:
            try:
                then(result)
            except Exception as error:  # noqa: BLE001 - raised by `Cluster.run`
                self.cluster.violation = self.cluster.violation or error

        return answered

    def later(self, delay_s: float, action: Any, *arguments: Any) -> None:
        self.cluster.world.at(delay_s, self._if_active, action, arguments)

    def _if_active(self, action: Any, arguments: tuple[Any, ...]) -> None:
        if self.is_active:
            action(*arguments)


class Writer(Client):
    """Appends numbers to its own session, each number once, with many appends in flight."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, name)
        self.key = name.encode()
        self.next = 0
        self.acknowledged: list[int] = []
        self.sent_by: dict[int, tuple[str, int]] = {}  # number -> node and incarnation
        self.refused: set[int] = set()
        self.later(0.5, self.begin)

    def begin(self) -> None:
        node = self.node()
        if node is not None:
            self.ask(
                node,
                New(
                    LEDGERS,
                    self.key,
                    repeat_after_ms=10**9,
                    on_conflict=OnConflict.RETURN_EXISTING,
                ),
                self.begun,
            )
        self.later(TIMEOUT_S, self.retry)

    def retry(self) -> None:
        if not self.next:
            self.begin()

    def begun(self, result: Result) -> None:
        if isinstance(result, Created) and not self.next:
            self.next = 1
            self.later(0, self.write)

    def write(self) -> None:
        node = self.node()
        if node is not None:
            for _ in range(self.random.choice((1, 1, 2, 5, 20))):
                number, self.next = self.next, self.next + 1
                self.sent_by[number] = (node.name, node.incarnation)
                data = number.to_bytes(4, "big") + bytes(self.random.choice((10, 60, 300)))
                self.ask(
                    node,
                    Append((LEDGERS, self.key), None, data),
                    lambda result, number=number: self.written(number, result),
                )
        self.later(self.random.expovariate(6), self.write)

    def written(self, number: int, result: Result) -> None:
        if isinstance(result, Failure):
            if result.code not in {"no_leader", "timed_out", "stopping", "overloaded"}:
                raise ViolationError(f"{self.name}: number {number} got {result}")
            if result.outcome == "not_applied":
                self.refused.add(number)
        else:
            self.acknowledged.append(number)
            self.cluster.acknowledged += 1

    def check(self, node: SimNode) -> None:
        """Compare the final state of a node with the answers."""
        assert node.replica is not None
        session = node.replica.machine.session((LEDGERS, self.key))
        found = [] if session is None else [_number(chunk) for chunk in session.chunks]
        missing = set(self.acknowledged) - set(found)
        if missing:
            raise ViolationError(f"{self.name}: acknowledged and lost: {sorted(missing)}")
        if len(set(found)) != len(found):
            twice = sorted({number for number in found if found.count(number) > 1})
            raise ViolationError(f"{self.name}: applied twice: {twice}")
        if self.refused & set(found):
            wrong = sorted(self.refused & set(found))
            raise ViolationError(f"{self.name}: not_applied, yet applied: {wrong}")
        by_node: dict[tuple[str, int], list[int]] = defaultdict(list)
        for number in found:
            by_node[self.sent_by[number]].append(number)
        for sender, numbers in by_node.items():
            if numbers != sorted(numbers):
                raise ViolationError(f"{self.name}: out of order by {sender}: {numbers}")

    def read(self, node: SimNode) -> None:
        """Read at a node. The result must include the last acknowledged number."""
        if not self.acknowledged or node.replica is None or node.host is None:
            return
        number, replica = self.acknowledged[-1], node.replica

        def check_result(result: Result) -> None:
            if isinstance(result, Failure):
                return
            self.cluster.reads += 1
            session = replica.machine.session((LEDGERS, self.key))
            chunks = [] if session is None else session.chunks
            if number not in map(_number, chunks):
                raise ViolationError(f"{self.name}: {node.name} read without number {number}")

        node.host.run(replica.queue.read, self.guarded(check_result), TIMEOUT_S)


def _number(chunk: bytes) -> int:
    return int.from_bytes(chunk[:4], "big")


class Worker(Client):
    """Creates and acquires sessions, appends to them, and stores, removes or abandons them."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, name)
        self.home: SimNode | None = None
        self.home_incarnation = 0
        self.consumer = b""
        self.held: dict[int, int] = {}  # id -> epoch
        self.known_s: dict[int, float] = {}  # id -> last time when the worker certainly held it
        self.later(1.0, self.settle)

    def settle(self) -> None:
        """Choose a node, and work there as a new consumer."""
        node = self.node()
        if node is None or node.replica is None:
            self.later(0.3, self.settle)
            return
        self.home, self.home_incarnation = node, node.incarnation
        self.consumer = node.replica.consumer(self.name.encode())
        self.held, self.known_s = {}, {}
        self.cluster.owners[self.consumer] = self
        self.work(self.consumer)
        self.beat(self.consumer)

    @property
    def is_at_home(self) -> bool:
        home = self.home
        return home is not None and home.is_up and home.incarnation == self.home_incarnation

    def was_disturbed(self, session_id: int) -> bool:
        """Whether the worker's heartbeats may have been late since it last used this session."""
        home = self.home
        if home is None or not self.is_at_home or not self.is_active:
            return True
        return self.known_s[session_id] < self.cluster.disturbed_until_s.get(home.name, 0.0)

    def work(self, consumer: bytes) -> None:
        if consumer != self.consumer:
            return
        if not self.is_at_home:
            self.settle()
            return
        assert self.home is not None
        choice = self.random.random()
        if choice < 0.3:
            data = self.random.randbytes(8)
            group = self.random.choice(("", "a", "b"))  # groups are refused before level 3
            self.ask(self.home, New(WORK, None, data, repeat_after_ms=0, group=group), self.created)
        elif choice < 0.6:
            count = self.random.choice((1, 3))
            self.ask(
                self.home,
                Acquire((WORK,), count, consumer),
                lambda result: self.acquired(consumer, result),
            )
        elif choice < 0.61:  # refused before level 5
            defaults = (("jitter_permille", self.random.choice((0, 100))), ("repeat_ms", 1))
            self.ask(self.home, SetDefaults(WORK, defaults), lambda _: None)
        elif self.held:
            session_id = self.random.choice(sorted(self.held))
            epoch = self.held[session_id]
            if choice < 0.8:
                operation: Operation = Append(session_id, epoch, b"work")
            else:
                del self.held[session_id]
                members = self.home.replica and self.home.replica.machine.members
                if choice < 0.83 and members and members.level >= DEFAULTS_LEVEL:
                    operation = Store(session_id, epoch, 100, Cause.PAUSES_GROUP)
                elif choice < 0.9:
                    operation = Store(session_id, epoch, repeat_after_ms=300)
                else:
                    operation = Remove(session_id, epoch)
                    self.cluster.removals.add(session_id)
            self.ask(
                self.home,
                operation,
                lambda result: self.answered(session_id, epoch, result),
                is_ending=choice >= 0.8,
            )
        if self.random.random() < 0.01:
            self.later(1.0, self.settle)  # the consumer disappears without releasing its sessions
            self.consumer = b""
            return
        self.later(self.random.expovariate(8), self.work, consumer)

    def beat(self, consumer: bytes) -> None:
        if consumer == self.consumer and self.is_at_home and self.home is not None:
            self.ask(self.home, Heartbeat(consumer), lambda _: None, is_ending=True)
            self.later(HEARTBEAT_S, self.beat, consumer)

    def created(self, result: Result) -> None:
        if isinstance(result, Created):
            self.cluster.created.add(result.session_id)

    def acquired(self, consumer: bytes, result: Result) -> None:
        if not isinstance(result, tuple):
            return
        for one in result:
            assert isinstance(one, Acquired)
            owner = self.cluster.epochs.setdefault((one.session_id, one.epoch), consumer)
            if owner != consumer:
                raise ViolationError(
                    f"epoch {one.epoch} of session {one.session_id} has two owners"
                )
            if consumer == self.consumer:
                self.held[one.session_id] = one.epoch
                self.known_s[one.session_id] = self.cluster.world.now_s

    def answered(self, session_id: int, epoch: int, result: Result) -> None:
        if isinstance(result, Failure):
            if result.code in {"lease_lost", "session_not_found"}:
                if self.held.get(session_id) == epoch:
                    del self.held[session_id]
                    if self.cluster.plan.keeps_leases and not self.was_disturbed(session_id):
                        raise ViolationError(f"{self.name} lived, and lost {session_id}: {result}")
            elif result.code not in {"no_leader", "timed_out", "stopping", "overloaded"}:
                raise ViolationError(f"{self.name}: {result.code}: {result}")
        elif self.held.get(session_id) == epoch:
            self.known_s[session_id] = self.cluster.world.now_s


def policies() -> list[Operation]:
    """Operations that set the policies for the clients."""
    return [SetPolicy(WORK, (("lease_ms", LEASE_MS), ("repeat_ms", 200)))]


def active_sessions(node: SimNode) -> list[int]:
    """The ids of active sessions in the state of a node."""
    assert node.replica is not None
    machine = node.replica.machine
    return [one.session_id for one in machine.sessions() if one.phase is Phase.ACTIVE]
