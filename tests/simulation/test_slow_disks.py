"""One slow disk does not slow the cluster, and nothing depends on entries that it lacks."""

from dataclasses import replace
from statistics import median

import pytest

from ritornello_cluster.checkpoints import CheckpointSettings
from ritornello_state import Created, Result, encode
from ritornello_state.operations import New
from tests.simulation.cluster import Cluster
from tests.simulation.node import SimNode
from tests.simulation.scripts import (
    PLAN,
    follower_of,
    hang,
    healthy_cluster,
    leader_of,
    replica_of,
    set_fsync_time,
    term,
)

pytestmark = pytest.mark.slow

# The log is large enough for what a slow disk lacks.
ROOMY = replace(
    PLAN, settings=replace(PLAN.settings, checkpoint=CheckpointSettings(interval_ms=400))
)
IDLE = replace(ROOMY, writers=0, workers=0)


def write(cluster: Cluster, node: SimNode, size_bytes: int = 0) -> float:
    """Create a session. Returns how long that took, or how long until the node refused it."""
    results: list[Result] = []
    begin_s = cluster.world.now_s
    operation = encode(New(1, None, bytes(size_bytes)))
    replica_of(node).queue.submit(operation, results.append, 30.0)
    while not results:
        cluster.run(0.0005)
    assert isinstance(results[0], Created) or replica_of(node).outage.reason
    return cluster.world.now_s - begin_s


def median_write_s(cluster: Cluster, node: SimNode) -> float:
    return median(write(cluster, node) for _ in range(40))


def victim_of(cluster: Cluster, who: str) -> SimNode:
    return leader_of(cluster) if who == "leader" else follower_of(cluster)


@pytest.mark.parametrize("node_count", [3, 5])
@pytest.mark.parametrize("who", ["leader", "follower"])
def test_one_slow_disk_does_not_slow_writes_at_any_node(who: str, node_count: int) -> None:
    with healthy_cluster(plan=replace(IDLE, node_count=node_count)) as cluster:
        before = term(cluster)
        healthy_s = {node: median_write_s(cluster, node) for node in cluster.up()}
        victim_of(cluster, who).slow_down(0.5, 20)
        for node, usual_s in healthy_s.items():
            assert median_write_s(cluster, node) < 2 * usual_s
            cluster.run(2)
        assert term(cluster) == before


@pytest.mark.parametrize("who", ["leader", "follower"])
@pytest.mark.parametrize("seed", range(3))
def test_no_write_waits_for_a_hanging_disk(who: str, seed: int) -> None:
    """The client uses the node with that disk, until that node sends it away."""
    with healthy_cluster(seed, ROOMY) as cluster:
        victim = victim_of(cluster, who)
        other = next(node for node in cluster.up() if node is not victim)
        hang(cluster, victim, 10)
        end_s = cluster.world.now_s + 8
        while cluster.world.now_s < end_s:
            node = other if replica_of(victim).outage.reason else victim
            assert write(cluster, node) < 0.3, "below the shortest election timeout"
        assert replica_of(victim).outage.reason
        assert leader_of(cluster) is not victim


def test_a_follower_with_a_slow_disk_serves_its_clients_after_an_election() -> None:
    with healthy_cluster(plan=replace(IDLE, node_count=5)) as cluster:
        leader = leader_of(cluster)
        slow = follower_of(cluster)
        slow.slow_down(2, 10)
        write(cluster, leader)
        cluster.run(0.1)
        cluster.transfer()
        cluster.run(0.3)
        assert leader_of(cluster) is not leader
        assert max(write(cluster, slow) for _ in range(3)) < 0.3
        assert not replica_of(slow).outage.reason


def test_a_node_that_loses_what_it_has_applied_catches_up_again() -> None:
    with healthy_cluster(plan=replace(ROOMY, has_history=True)) as cluster:
        cluster.play(cluster.use_histories(has_faults=False))
        cluster.run(2)
        leader = leader_of(cluster)
        hang(cluster, leader, 2.9)
        cluster.run(2.5)
        replica = replica_of(leader)
        assert replica.checkpoints.index <= replica.member.log.durable_index
        assert leader.history_disk.file is not None
        leader.history_disk.file.sync()  # the history stays ahead of the journal

        for node in cluster.up():
            node.lose_power()
        leader.start()
        assert replica_of(leader).member.log.last_index < replica.applied_index


def test_a_disk_that_never_catches_up_stops_leading_and_uses_bounded_memory(
    caplog: pytest.LogCaptureFixture,
) -> None:
    window_bytes = 20_000
    settings = replace(
        PLAN.settings,
        consensus=replace(PLAN.settings.consensus, window_bytes=window_bytes, message_bytes=2_000),
        checkpoint=CheckpointSettings(interval_ms=400, log_bytes=10**5, log_bytes_max=10**6),
    )
    with healthy_cluster(plan=replace(IDLE, settings=settings)) as cluster:
        slow = leader_of(cluster)
        other = follower_of(cluster)
        log = replica_of(slow).member.log
        slow.bytes_per_s = 8_000  # the client writes a quarter more
        slow.frame_bytes = 4_000
        for _ in range(400):
            assert write(cluster, other, 1_000) < 0.3
            cluster.run(0.1)
            assert log.size_bytes_after(log.durable_index) < 3 * window_bytes
        assert leader_of(cluster) is not slow
        said = [one.message for one in caplog.records if "steps down" in one.message]
        assert said == [
            f"{slow.name} steps down as leader: its disk does not keep up with the others"
        ]
        slow.bytes_per_s = other.bytes_per_s


def test_the_leader_stays_if_all_disks_are_slow() -> None:
    with healthy_cluster(plan=replace(ROOMY, workers=0)) as cluster:
        before = term(cluster)
        set_fsync_time(cluster, 1.2)  # each takes 0.6 to 2.4 s
        cluster.run(120)
        assert term(cluster) == before
        set_fsync_time(cluster, 0.001)
