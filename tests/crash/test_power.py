"""All nodes lose power at once, under load. No acknowledged operation is lost."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from tests.crash.clients import Load
from tests.crash.disks import Faults
from tests.crash.history import ViolationError
from tests.crash.power import cut_power, mounted
from tests.crash.processes import NAMES, PATIENT, Cluster
from tests.crash.server import Status
from tests.support.profiles import IS_LONG, SEED

CUTS = 4
LONG_CUTS = 48 if IS_LONG else 12

pytestmark = pytest.mark.needs("root")


async def lose_power(directory: Path, seed: int, cuts: int) -> int:
    """Cut the power `cuts` times, each with a check. Returns how much was acknowledged."""
    random = Random(seed)
    try:
        with mounted(directory) as disks:
            paths = {name: disk.mount / "data" for name, disk in disks.items()}
            async with Cluster(directory / "logs", directories=paths) as cluster:
                await cluster.start()
                for _ in range(cuts):
                    async with Load(cluster, random.randrange(2**32)):
                        await cluster.progress()
                        await asyncio.sleep(random.uniform(0.0, 2.0))
                        shuffled = random.sample(list(disks.values()), len(disks))
                        await cut_power(cluster, shuffled)
                        # Sometimes cut the power again while the nodes recover.
                        if random.random() < 0.5:
                            for server in cluster:
                                await server.start()
                            await asyncio.sleep(random.uniform(0.2, 1.5))
                            await cut_power(cluster, shuffled)
                    await cluster.check()
                await cluster.stop()
                return cluster.history.acknowledged
    except Exception as error:
        error.add_note(f"seed {seed}, {cuts} cuts")
        raise


async def test_a_power_cut_loses_nothing(directory: Path) -> None:
    acknowledged = await lose_power(directory, SEED, CUTS)
    assert acknowledged > CUTS * 30


@pytest.mark.long
async def test_many_power_cuts_lose_nothing(directory: Path) -> None:
    acknowledged = await lose_power(directory, SEED, LONG_CUTS)
    assert acknowledged > LONG_CUTS * 30


async def test_a_node_whose_disk_is_gone_exits(directory: Path) -> None:
    """The other nodes continue meanwhile."""
    with mounted(directory) as disks:
        paths = {name: disk.mount / "data" for name, disk in disks.items()}
        async with Cluster(directory / "logs", directories=paths, **PATIENT) as cluster:
            await cluster.start()
            async with Load(cluster, 1, backs_off=True):
                for who in ("leader", "follower"):
                    await cluster.progress(100)
                    victim = cluster.leader if who == "leader" else cluster.followers[0]
                    victim.expect_exit()
                    disks[victim.name].cut_power()
                    assert await victim.wait_ended() == Status.FAILED, victim.last_log_line
                    assert "failed: " in victim.last_log_line
                    await cluster.progress(100)
                    disks[victim.name].detach()
                    disks[victim.name].attach()
                    await victim.start()
                    await victim.wait_started()
                    await cluster.wait_caught_up(victim)
            await cluster.check()


async def test_a_disk_that_does_not_sync_loses_acknowledged_operations(directory: Path) -> None:
    """If syncs do nothing, the checks must fail. Otherwise the tests above prove nothing.

    The kernel has all writes, so only a power cut makes a difference. The cluster has one node,
    since three nodes would notice that they contradict each other. Its journal has one segment,
    since a node refuses to start with an empty segment.
    """
    faults = Faults(directory)
    with mounted(directory, NAMES[:1]) as disks:
        paths = {name: disk.mount / "data" for name, disk in disks.items()}
        async with Cluster(
            directory / "logs", NAMES[:1], paths, segment_bytes=8 << 20, checkpoint_ms=10**9
        ) as cluster:
            (server,) = cluster
            faults.preload(server)
            await cluster.start()
            async with Load(cluster, 1):
                await cluster.progress(100)
                faults.set_fault(server, "lie", "/data/journal/")
                await cluster.progress(200)
                await cut_power(cluster, list(disks.values()))
                faults.clear(server)
            # The error varies: the node may have overwritten the lost entries already, or the
            # kernel may have written a page without the page before it.
            with pytest.raises(ViolationError, match=r"and lost|another state|is damaged"):
                await cluster.check()
