"""Simulated clusters in which only one node of a pair can dial the other."""

from dataclasses import replace
from functools import partial
from itertools import permutations

import pytest

from tests.simulation.checks import ViolationError
from tests.simulation.cluster import Cluster
from tests.simulation.network import VirtualNetwork
from tests.simulation.scripts import PLAN, leader_of, play

LIGHT = replace(PLAN, writers=1, workers=1)


def drain_two_machines(moved: int, leading: int, cluster: Cluster) -> None:
    """Move a follower to a new address, and then stop the leader. The other two must go on."""
    follower, leader = (cluster.nodes[cluster.names[one]] for one in (moved, leading))
    first = leader_of(cluster)
    if first is not leader:
        first.host.run(first.replica.transfer, 1.0, lambda _: None, leader.name)
        cluster.run(0.3)
    assert leader_of(cluster) is leader
    cluster.move(follower)
    cluster.revive(follower)
    cluster.run(0.5)
    cluster.transfer()
    cluster.run(0.2)
    leader.kill()
    cluster.run(0.2)
    before = cluster.checks.batches
    cluster.run(0.8)
    if cluster.checks.batches == before:
        raise ViolationError("two of three nodes run, but nothing is committed")


@pytest.mark.slow
@pytest.mark.parametrize(("moved", "leading"), list(permutations(range(3), 2)))
def test_a_cluster_goes_on_while_a_node_has_an_unknown_address(moved: int, leading: int) -> None:
    play(partial(drain_two_machines, moved, leading), plan=LIGHT)


def test_it_would_stop_if_only_the_smaller_id_dialed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VirtualNetwork, "can_connect", VirtualNetwork.can_dial)
    with pytest.raises(ViolationError, match="nothing is committed"):
        play(partial(drain_two_machines, 1, 2), plan=LIGHT)
