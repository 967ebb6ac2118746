"""A healthy simulated cluster, and the steps of scripted faults."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from ritornello_cluster.checkpoints import CheckpointSettings, Copy
from ritornello_cluster.replica import Replica, ReplicaSettings
from ritornello_cluster.storage.errors import StorageError
from tests.simulation.cluster import Cluster, Plan, simulated
from tests.simulation.node import DiskSpeed, SimNode
from tests.simulation.store import VirtualStore

PLAN = Plan(
    settings=ReplicaSettings(
        checkpoint=CheckpointSettings(
            interval_ms=400,
            log_bytes=5_000,
            log_bytes_max=20_000,
            chunk_bytes=1_000,
            transfer_timeout_ms=5_000,
        ),
        lease_grace_ms=1_000,
        lease_grace_max_ms=4_000,
    )
)


@contextmanager
def healthy_cluster(seed: int = 1, plan: Plan = PLAN) -> Iterator[Cluster]:
    """A healthy cluster under load, which must recover at the end."""
    with simulated(seed, plan) as cluster:
        cluster.prepare()
        cluster.run(2)
        yield cluster


def play(script: Callable[[Cluster], None], plan: Plan = PLAN) -> None:
    with healthy_cluster(plan=plan) as cluster:
        script(cluster)


def leader_of(cluster: Cluster) -> SimNode:
    leader = cluster.leader()
    assert leader is not None
    return leader


def followers_of(cluster: Cluster) -> list[SimNode]:
    leader = leader_of(cluster)
    return [node for node in cluster.nodes.values() if node is not leader]


def follower_of(cluster: Cluster) -> SimNode:
    return followers_of(cluster)[0]


def replica_of(node: SimNode) -> Replica:
    assert node.replica is not None
    return node.replica


def term(cluster: Cluster) -> int:
    return replica_of(leader_of(cluster)).member.term


def ask_for_transfer(
    asker: SimNode, target: SimNode, then: Callable[[bool], None], timeout_s: float = 10.0
) -> None:
    assert asker.host is not None
    asker.host.run(replica_of(asker).transfer, timeout_s, then, target.name)


def set_fsync_time(cluster: Cluster, fsync_s: float) -> None:
    for node in cluster.nodes.values():
        node.speed = DiskSpeed(fsync_s, fsync_s, 0)


def replace_disk(cluster: Cluster, node: SimNode) -> None:
    """Kill a node, which soon restarts with an empty disk."""
    cluster.kill(node)
    node.lose_disk()


def copies_made(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Return a list, to which the time of each later request for a copy is added."""
    copy = VirtualStore.copy
    asked: list[float] = []

    def count(self: VirtualStore, then: Callable[[Copy | StorageError], None]) -> None:
        asked.append(self._world.now_s)
        copy(self, then)

    monkeypatch.setattr(VirtualStore, "copy", count)
    return asked


def hang(_: Cluster, node: SimNode, hang_s: float = 8) -> None:
    """Let a disk hang with a write at once, because the random clients may pause just now."""
    node.hang(hang_s)
    replica_of(node).queue.barrier(lambda _: None, 30.0)
