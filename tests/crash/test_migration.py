"""A cluster of an earlier release is killed at each sync of its migration, and loses nothing."""

import asyncio
from itertools import count
from pathlib import Path

import pytest

from tests.crash.disks import Faults
from tests.crash.processes import Cluster, Server
from tests.formats import clusters

pytestmark = pytest.mark.needs("cc")


async def has_checkpoint(server: Server) -> bool:
    """Whether a node has written a checkpoint since its start, so that its migration is over."""
    return server.is_up and bool((await server.request("status")).get("checkpoints"))


async def is_killed_in_migration(cluster: Cluster) -> bool:
    """Start all nodes. Once one has been killed by its fault, kill the others."""
    for server in cluster:
        await server.start()
        server.expect_exit()
    async with asyncio.timeout(120):
        while all(server.is_running for server in cluster):
            if all([await has_checkpoint(server) for server in cluster]):
                return False
            await asyncio.sleep(0.02)

    for server in cluster:
        server.kill()
    return True


async def check(cluster: Cluster, recorded: clusters.Recorded) -> None:
    await cluster.start()
    assert len({dump.digest for dump in await cluster.settle()}) == 1
    for server in cluster:
        dump = await server.request("dump", timeout_ms=30_000)
        assert clusters.acknowledged(dump["work"]) == recorded.work


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("name", "part"),
    [
        ("level-1", "state.db"),  # its upgrade changes the most tables
        ("level-14", "state.db"),  # 0.12.0 has held it at that level
        *(pytest.param(name, "/node-", marks=pytest.mark.long) for name in clusters.NAMES),
    ],
)
async def test_a_crash_in_any_sync_loses_nothing(name: str, part: str, directory: Path) -> None:
    faults = Faults(directory)
    for sync in count(1):
        root = directory / f"sync-{sync}"
        recorded = clusters.unpack(name, root)
        async with Cluster(root) as cluster:
            for server in cluster:
                faults.preload(server)
                faults.set_fault(server, "kill", part, sync)
            if not await is_killed_in_migration(cluster):
                break

            for server in cluster:
                await server.wait_ended()
                faults.clear(server)
            await check(cluster, recorded)
    assert sync > 2, "no crash has hit the checkpoint"
