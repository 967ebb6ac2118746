"""A member is removed, and added again while its old disk is still there."""

import pytest

from ritornello_cluster.membership import Change
from tests.simulation.cluster import Cluster
from tests.simulation.node import SimNode
from tests.simulation.scripts import follower_of, healthy_cluster, leader_of, replica_of
from tests.support.profiles import IS_LONG


def change(cluster: Cluster, wanted: Change) -> None:
    """Ask one leader after another until the change is committed."""
    while True:
        leader = cluster.leader()
        if leader is not None and leader.replica is not None and leader.host is not None:
            members = leader.replica.membership.committed
            if members is not None and wanted.is_in(members):
                return
            leader.host.run(leader.replica.membership.schedule, wanted)
        cluster.run(0.2)


def is_voter(cluster: Cluster, node: SimNode) -> bool:
    members = replica_of(leader_of(cluster)).membership.committed
    listed = None if members is None else members.get(node.name)
    return listed is not None and listed.is_voter and listed.disk == node.disk


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20 if IS_LONG else 2))
@pytest.mark.parametrize("away_s", [0.0, 20.0])
def test_a_removed_member_returns_with_its_disk_when_it_is_added_again(
    seed: int, away_s: float
) -> None:
    with healthy_cluster(seed) as cluster:
        node = follower_of(cluster)
        cluster.leaving.add(node.name)  # it may stop by itself, and is started again
        node.address = node.name
        change(cluster, Change(node.name))
        cluster.run(away_s)
        assert not is_voter(cluster, node)
        disk = node.disk
        change(cluster, Change(node.name, node.name))
        for _ in range(60):
            cluster.run(0.5)
            if is_voter(cluster, node):
                break
        cluster.leaving.clear()
        assert is_voter(cluster, node), cluster.describe()
        assert node.disk == disk


@pytest.mark.slow
def test_a_removed_member_does_not_return_by_itself_or_at_another_address() -> None:
    with healthy_cluster() as cluster:
        node = follower_of(cluster)
        cluster.leaving.add(node.name)
        node.address = node.name
        change(cluster, Change(node.name))
        cluster.run(20)
        assert node.starts > 2  # it stops each time that it hears from the leader
        change(cluster, Change(node.name, "elsewhere"))
        cluster.run(20)
        assert not is_voter(cluster, node)
        change(cluster, Change(node.name, node.name))
        cluster.run(20)
        assert is_voter(cluster, node)
        cluster.leaving.clear()


@pytest.mark.slow
def test_a_member_restarts_if_it_was_removed_and_added_again_while_isolated() -> None:
    """The cluster has forgotten the results of its incarnation, and refuses more batches of it."""

    with healthy_cluster() as cluster:
        node = follower_of(cluster)
        node.kill()
        node.address = node.name
        node.start()
        cluster.run(3)
        starts = node.starts
        cluster.network.isolate(node.name)
        cluster.leaving.add(node.name)
        change(cluster, Change(node.name))
        cluster.run(10)
        change(cluster, Change(node.name, node.name))
        cluster.run(1)
        cluster.network.heal()
        cluster.run(20)
        assert is_voter(cluster, node), cluster.describe()
        assert node.starts > starts
        cluster.leaving.clear()
