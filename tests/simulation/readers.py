"""Clients that read at all nodes, and a fault that tempts nodes to serve stale reads."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from ritornello_cluster.double_queue import Callback
from ritornello_cluster.replica import Replica
from ritornello_state import Failure, Result
from ritornello_state.operations import New
from tests.simulation.checks import ViolationError
from tests.simulation.clients import LEDGERS, TIMEOUT_S, Client
from tests.simulation.node import SimNode

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster


class Reader(Client):
    """Reads in bursts. It rarely writes, because a read beside a write goes through the log."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, name)
        self.avoided: list[str] = []  # nodes that get no requests for now
        self.later(1.0, self.act)

    def act(self) -> None:
        self.later(self.random.expovariate(40), self.act)
        node = self.node()
        if node is None or node.name in self.avoided:
            return
        if self.random.random() < 0.1:
            self.write(node)
        for _ in range(self.random.choice((1, 1, 4))):
            self.later(self.random.uniform(0, 0.005), self.read, node)

    def write(self, node: SimNode) -> None:
        """Write, and read at the same node without waiting for the response."""
        results: list[Result] = []

        def check_order(result: Result) -> None:
            if not results and not isinstance(result, Failure):
                raise ViolationError(f"stale read: {node.name} has not applied its earlier write")

        # Otherwise the read may share a barrier that is ahead of the write.
        is_first = not node.replica.queue.depth and not node.host.is_paused
        self.ask(node, New(LEDGERS, repeat_after_ms=10**9), results.append)
        if is_first:
            delay_s = self.random.uniform(0, 0.001)
            self.later(delay_s, self._read_at, node, node.replica, check_order)

    def read(self, node: SimNode) -> None:
        """The node must have applied each entry that any node has committed by now."""
        index, replica = self.cluster.checks.committed_index, node.replica

        def check_index(result: Result) -> None:
            if not isinstance(result, Failure):
                self.cluster.reads += 1
                if replica.applied_index < index:
                    raise ViolationError(f"stale read: {node.name} has not applied entry {index}")

        self._read_at(node, replica, check_index)

    def _read_at(self, node: SimNode, replica: Replica | None, then: Callback) -> None:
        if replica is not None and replica is node.replica:
            node.host.run(replica.queue.read, self.guarded(then), TIMEOUT_S)

    def depose(self, leader: SimNode) -> Iterator[float]:
        """Cut off the leader with a minority and the nodes without a vote, until it is replaced.

        They get no requests until then, because an unanswered one would block later reads. Then
        they may be joined by a voter that has lost its disk.
        """
        cluster, member = self.cluster, leader.replica.member
        minority = [leader.name, *self.random.sample(member.others, len(member.others) // 2 - 1)]
        minority += [name for name in cluster.nodes if name not in member.voters]
        self.avoided = minority
        yield 0.1
        cluster.network.isolate(*minority)
        successor = yield from cluster.next_leader(leader)
        yield 0.05
        if successor is not leader and cluster.is_complete() and self.random.random() < 0.5:
            cluster.kill(successor, SimNode.lose_disk)
            for name in minority:
                cluster.network.join(name, successor.name)
            cluster.revive(successor)
        self.avoided = []
        for name in minority:
            if name in cluster.nodes:
                self.read(cluster.nodes[name])
        yield self.random.uniform(0.1, 0.6)
        cluster.network.heal()
