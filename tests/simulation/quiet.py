"""A simulated cluster without load, whose only client is the test."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from ritornello_cluster.peer_status import UNKNOWN
from ritornello_state import Created, Operation, Result, encode
from ritornello_state.operations import New
from tests.simulation.cluster import Cluster, Plan, simulated
from tests.simulation.network import Conditions
from tests.simulation.node import SimNode

NETWORK_S = 0.0001
WRITES = 200
PLAN = Plan(
    conditions=Conditions(delay_min_s=NETWORK_S, delay_max_s=NETWORK_S, slow_part=0),
    disk=(0.0001, 0.0001, 0),
    writers=0,
    workers=0,
)
STORED = New(1, repeat_after_ms=3_600_000)
DUE = New(1, repeat_after_ms=0)


class Quiet:
    """A cluster with one client, which is the test."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        leader = cluster.leader()
        assert leader is not None
        self.leader = leader
        self.followers = [node for node in cluster.nodes.values() if node is not leader]

    def write(self, node: SimNode, operation: Operation) -> tuple[Result, dict[str, float]]:
        """Write once. Returns the answer, and how much later than the leader each node knew it."""
        self.cluster.run(0.5)  # until the cluster is idle
        applied_s: dict[str, float] = {}
        answers: list[Result] = []
        for one in self.cluster.nodes.values():
            assert one.replica is not None
            one.replica.on_applied = partial(self._note, applied_s, one.name)
        assert node.replica is not None
        node.replica.queue.submit(encode(operation), answers.append, 5.0)
        while len(applied_s) < len(self.cluster.nodes):
            self.cluster.run(0.00001)
        first_s = applied_s[self.leader.name]
        return answers[0], {name: at_s - first_s for name, at_s in applied_s.items()}

    def write_often(
        self, each: Callable[[int], object] = bool, operation: Operation = STORED
    ) -> list[float]:
        """Write through the leader, one write after the other. Returns how long each took.

        `each` is called after each answer, with the number of answers.
        """
        world, took_s = self.cluster.world, []

        def answered(begin_s: float, result: Result) -> None:
            assert isinstance(result, Created)
            took_s.append(world.now_s - begin_s)
            each(len(took_s))
            if len(took_s) < WRITES:
                world.at(NETWORK_S, write)

        def write() -> None:
            self.leader.replica.queue.submit(encode(operation), partial(answered, world.now_s), 5.0)

        write()
        while len(took_s) < WRITES:
            self.cluster.run(0.001)
        return took_s

    def set_clients(self, *, are_waiting: bool) -> None:
        """Let clients wait at all followers, or leave them."""
        for node in self.followers:
            node.replica.peer_statuses[self.leader.name] = UNKNOWN  # simulated nodes send none
            node.replica.has_clients = lambda: are_waiting

    def lags(self) -> dict[SimNode, int]:
        """How many of the leader's entries each follower lacks."""
        last_index = self.leader.replica.member.log.last_index
        return {one: last_index - one.replica.member.log.last_index for one in self.followers}

    def unapplied(self) -> list[int]:
        """For each follower, how many more entries the leader has applied."""
        applied_index = self.leader.replica.applied_index
        return [applied_index - one.replica.applied_index for one in self.followers]

    def _note(self, applied_s: dict[str, float], name: str, _: object) -> None:
        applied_s.setdefault(name, self.cluster.world.now_s)


@contextmanager
def quiet_cluster() -> Iterator[Quiet]:
    with simulated(1, PLAN) as cluster:
        cluster.prepare()
        cluster.run(3)
        yield Quiet(cluster)
