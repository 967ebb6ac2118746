"""Nodes apply entries that their slow disks lack. Kills and power cuts still lose nothing."""

import asyncio
from pathlib import Path

import pytest

from tests.crash.clients import Load
from tests.crash.disks import Faults
from tests.crash.nemesis import Nemesis, schedule
from tests.crash.processes import PATIENT, Cluster
from tests.crash.server import Status
from tests.crash.test_power import cut_power, mounted
from tests.crash.test_upgrades import source
from tests.profiles import SEED

# Only the journal is slow, so that checkpoints would overtake it if they did not wait.
JOURNAL = "/journal/segment-"
LAST_THAT_WAITS_FOR_ITS_DISK = "a3b1db9"  # 0.10.0
STEPS = 4

pytestmark = pytest.mark.needs("cc")


async def start(cluster: Cluster, directory: Path) -> Faults:
    faults = Faults(directory)
    for server in cluster:
        faults.preload(server)
    await cluster.start()
    return faults


@pytest.mark.long
async def test_killed_nodes_lose_nothing_while_a_disk_is_slow(directory: Path) -> None:
    async with Cluster(directory) as cluster:
        faults = await start(cluster, directory)
        async with Load(cluster, SEED):
            await cluster.progress()
            faults.set_fault(cluster.leader, "slow", JOURNAL)
            await Nemesis(cluster, SEED).run(schedule(SEED, STEPS))
        await cluster.check()
        assert await cluster.stop() == [Status.STOPPED] * 3
        await cluster.check()


@pytest.mark.needs("root")
async def test_a_power_cut_loses_nothing_that_a_hanging_disk_lacks(directory: Path) -> None:
    with mounted(directory) as disks:
        paths = {name: disk.mount / "data" for name, disk in disks.items()}
        async with Cluster(directory / "logs", directories=paths) as cluster:
            faults = await start(cluster, directory)
            for who in ("leader", "follower"):
                async with Load(cluster, SEED + len(who)):
                    await cluster.progress()
                    victim = cluster.leader if who == "leader" else cluster.followers[0]
                    faults.set_fault(victim, "hang", JOURNAL)
                    await cluster.progress(300)
                    await asyncio.sleep(1)  # time for a checkpoint
                    await cut_power(cluster, list(disks.values()))
                faults.clear(victim)
                await cluster.check()


@pytest.mark.needs("history")
@pytest.mark.parametrize("old_count", [1, pytest.param(2, marks=pytest.mark.long)])
async def test_a_cluster_with_an_earlier_release_tolerates_each_slow_disk(
    directory: Path, tmp_path: Path, old_count: int
) -> None:
    old = source(LAST_THAT_WAITS_FOR_ITS_DISK, tmp_path / "source")
    async with Cluster(directory, **PATIENT) as cluster:
        for server in list(cluster)[:old_count]:
            server.root = old
        faults = await start(cluster, directory)
        async with Load(cluster, SEED, backs_off=True):
            for server in cluster:
                faults.set_fault(server, "slow", JOURNAL)
                await cluster.progress(200, 90)
                faults.clear(server)

            # Whichever release leads, another node takes over.
            for _ in range(2):
                leader = cluster.leader
                faults.set_fault(leader, "hang", JOURNAL)
                await cluster.until(lambda was=leader: cluster.leader is not was, "a leader", 90)
                await cluster.progress(100, 90)
                leader.kill()
                faults.clear(leader)
                await cluster.start()
                await cluster.wait_caught_up(leader)
        await cluster.check()
