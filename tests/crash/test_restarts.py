"""Nodes restart one after the other, all together, or with an empty disk."""

from pathlib import Path

import pytest

from tests.crash.clients import Load
from tests.crash.processes import PATIENT, Cluster
from tests.crash.server import Status
from tests.support.profiles import SEED

pytestmark = pytest.mark.live


async def test_no_operation_ends_as_unknown_during_a_rolling_restart(directory: Path) -> None:
    async with Cluster(directory, **PATIENT) as cluster:
        await cluster.start()
        async with Load(cluster, SEED, backs_off=True) as load:
            await cluster.progress()
            load.longest_gap_s = 0.0
            for server in list(cluster):
                was_leader = server is cluster.leader
                assert await server.stop() == Status.STOPPED, server.last_log_line
                await cluster.progress()  # the other two nodes continue
                assert not was_leader or cluster.leader is not server
                await server.start()
                await server.wait_started()
                await cluster.wait_caught_up(server)  # or commits wait for it after the next stop
                await cluster.progress()
        assert cluster.leader_changes, "leadership did not move"
        assert not load.unknown
        # A leadership transfer takes only a moment. The limit allows for a busy machine.
        assert load.longest_gap_s < 2.0, load.longest_gap_s
        await cluster.check()
        assert await cluster.stop() == [Status.STOPPED] * 3
        cluster.raise_error()


async def test_a_cluster_that_is_stopped_as_a_whole_loses_nothing(directory: Path) -> None:
    async with Cluster(directory) as cluster:
        await cluster.start()
        async with Load(cluster, SEED):
            await cluster.progress(200)
            assert await cluster.stop() == [Status.STOPPED] * 3
        cluster.raise_error()
        await cluster.check()


async def test_an_emptied_node_catches_up_by_snapshot(directory: Path) -> None:
    async with Cluster(directory, **PATIENT) as cluster:
        await cluster.start()
        async with Load(cluster, SEED, backs_off=True) as load:
            await cluster.progress(1_000)
            victim = cluster.followers[0]
            victim.kill()
            await victim.wait_ended()
            for server in cluster.up:
                await cluster.wait_caught_up(server)
            victim.delete_data()
            load.longest_gap_s = 0.0
            await victim.start()
            await victim.wait_started()
            await cluster.wait_caught_up(victim)
            served_gap_s = load.longest_gap_s
            status = (await cluster.statuses())[victim.name]
        # On a slow machine the node may fall behind again, but not forever.
        assert 1 <= status["installs"] <= 3, status
        # Meanwhile, the other nodes continued without an election.
        assert served_gap_s < 2.0, served_gap_s
        await cluster.check()
