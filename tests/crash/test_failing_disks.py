"""After a failed sync, a node acknowledges nothing more, and exits, but can start again later."""

import asyncio
import signal
from pathlib import Path

import pytest

from tests.crash.clients import Load
from tests.crash.disks import Faults
from tests.crash.history import Fate
from tests.crash.processes import LONG_LOG_BYTES, NAMES, Cluster
from tests.crash.server import Status
from tests.support.profiles import IS_LONG

SYNCS = 40  # enough syncs for a start and the first writes after it
LONG_SYNCS = 200 if IS_LONG else 60
SENT = 20

pytestmark = pytest.mark.needs("cc")


@pytest.mark.parametrize("who", ["leader", "follower"])
@pytest.mark.parametrize("part", ["/journal/segment-", "/state.db"], ids=["journal", "checkpoint"])
async def test_a_node_with_a_failing_disk_exits(directory: Path, who: str, part: str) -> None:
    faults = Faults(directory)
    async with Cluster(directory) as cluster:
        for server in cluster:
            faults.preload(server)
        await cluster.start()
        async with Load(cluster, 1):
            await cluster.progress(200)
            victim = cluster.leader if who == "leader" else cluster.followers[0]
            victim.expect_exit()
            faults.set_fault(victim, "fail", part)
            assert await victim.wait_ended() == Status.FAILED, victim.last_log_line
            assert "failed: " in victim.last_log_line
            assert part in victim.last_log_line
            await cluster.progress(200)  # the others continue
            assert cluster.leader is not victim
            faults.clear(victim)
            await victim.start()
            await victim.wait_started()
            await cluster.progress(200)
        await cluster.check()
        assert await cluster.stop() == [Status.STOPPED] * 3


async def test_nothing_is_acknowledged_after_a_failed_sync(directory: Path) -> None:
    """The cluster has one node, so that no other disk can replace the failing one."""
    faults = Faults(directory)
    async with Cluster(directory, NAMES[:1]) as cluster:
        (server,) = cluster
        faults.preload(server)
        await cluster.start()
        history = cluster.history
        async with Load(cluster, 1, workers=0) as load:
            await cluster.progress(200)
            server.expect_exit()
            faults.set_fault(server, "fail", "/journal/segment-")
            sent = len(history.attempts)  # no later attempt may be acknowledged
            load.write(server, SENT)
            assert await server.wait_ended() == Status.FAILED, server.last_log_line
        later = [attempt for number, attempt in history.attempts.items() if number > sent]
        assert len(later) >= SENT
        assert not [one for one in later if one.fate is Fate.ACKNOWLEDGED]
        faults.clear(server)
        await cluster.check()


async def test_a_node_refuses_to_start_on_a_failing_disk(directory: Path) -> None:
    faults = Faults(directory)
    async with Cluster(directory, NAMES[:1]) as cluster:
        (server,) = cluster
        faults.preload(server)
        await cluster.start()
        async with Load(cluster, 1):
            await cluster.progress(200)
            server.kill()
            await server.wait_ended()
        faults.set_fault(server, "fail", "/journal/segment-")
        await server.start()
        server.expect_exit()
        assert await server.wait_ended() == Status.REFUSED, server.last_log_line
        assert "/journal/segment-" in server.last_log_line
        faults.clear(server)
        await cluster.check()


async def kill_at_each_sync(directory: Path, syncs: range) -> None:
    """Kill a node in its n-th sync, for each n of `syncs`, and check what it has on disk."""
    faults = Faults(directory)
    # With a short log, a slow victim gets one snapshot after another, and rarely syncs.
    async with Cluster(directory, log_bytes_max=LONG_LOG_BYTES) as cluster:
        victim = cluster.servers[NAMES[0]]
        faults.preload(victim)
        await cluster.start()
        async with Load(cluster, 1):
            for first in syncs:
                await cluster.progress(10)
                victim.kill()
                await victim.wait_ended()
                faults.set_fault(victim, "kill", f"/{victim.name}/", first)
                await victim.start()
                victim.expect_exit()
                # Under load, the node soon reaches that sync.
                assert await victim.wait_ended() == -signal.SIGKILL, victim.last_log_line
                faults.clear(victim)
                await victim.start()
                await asyncio.sleep(0)
            await victim.wait_started()
            await cluster.progress(100)
        await cluster.check()


async def test_a_node_killed_in_any_sync_recovers(directory: Path) -> None:
    """The first syncs belong to the recovery, later ones to segments, frames and checkpoints."""
    early = range(1, SYNCS, 3)
    await kill_at_each_sync(directory, early)


@pytest.mark.long
@pytest.mark.parametrize("first", range(1, LONG_SYNCS, 20))  # new clusters keep the state small
async def test_a_node_killed_in_each_of_many_syncs_recovers(directory: Path, first: int) -> None:
    await kill_at_each_sync(directory, range(first, first + 20))
