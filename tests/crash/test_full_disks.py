"""Nodes with full disks keep running, refuse new data, and continue when there is space."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from ritornello_state.operations import New, Remove
from tests.crash.clients import NEVER_MS, Load, submit
from tests.crash.disks import Disk
from tests.crash.processes import NAMES, Answer, Cluster, Server
from tests.crash.server import Status

SIZE_MIB = 24

pytestmark = pytest.mark.needs("root")


@pytest.fixture
def disks(directory: Path) -> Iterator[dict[str, tuple[Disk, Disk]]]:
    """Two disks for each node, for the checkpoint and the journal, so that only one is full."""
    found = {}
    try:
        for name in NAMES:
            checkpoint = Disk(directory / f"{name}.img", directory / name, SIZE_MIB)
            journal = directory / name / "journal"
            found[name] = checkpoint, Disk(directory / f"{name}-journal.img", journal, SIZE_MIB)
        yield found
    finally:
        for checkpoint, journal in found.values():
            journal.remove()
            checkpoint.remove()


@pytest.mark.parametrize("who", ["leader", "follower"])
@pytest.mark.parametrize("full", ["checkpoint", "journal"])
async def test_a_node_waits_for_space_while_the_others_continue(
    directory: Path, disks: dict[str, tuple[Disk, Disk]], who: str, full: str
) -> None:
    async with Cluster(directory, checkpoint_ms=250, log_bytes=60_000) as cluster:
        await cluster.start()
        async with Load(cluster, 1):
            await cluster.progress(200)
            victim = cluster.leader if who == "leader" else cluster.followers[0]
            ballast = disks[victim.name][full == "journal"].fill()
            if full == "checkpoint":
                await cluster.until(lambda: "a checkpoint waits" in victim.log.read_text(), "it")
            await cluster.progress(500)
            ballast.unlink()
            await cluster.progress(200)
            await asyncio.sleep(0.5)
        await cluster.check()
        assert await cluster.stop() == [Status.STOPPED] * 3


async def test_a_cluster_refuses_new_data_while_its_disks_are_full(
    directory: Path, disks: dict[str, tuple[Disk, Disk]]
) -> None:
    async with Cluster(directory, checkpoint_ms=250) as cluster:
        await cluster.start()
        await cluster.until(lambda: cluster.leader_name is not None, "a leader")
        await cluster.wait_caught_up(cluster.leader)
        created = await submit(cluster.leader, New(7, b"early", repeat_after_ms=NEVER_MS))
        assert "result" in created
        ballast = [checkpoint.fill() for checkpoint, _ in disks.values()]

        for server in cluster:
            refused = await until_it_answers(server, "error")
            assert refused["code"] == "limit_exceeded"
            assert "too little space on the disk of node-" in refused["text"]
        assert "result" in await submit(cluster.leader, Remove((7, b"early"), None))

        for one in ballast:
            one.unlink()
        for server in cluster:
            await until_it_answers(server, "result")
        assert await cluster.stop() == [Status.STOPPED] * 3


async def until_it_answers(server: Server, kind: str) -> Answer:
    """Create sessions until the answer is of this kind: a result or an error."""
    async with asyncio.timeout(20):
        while True:
            answer = await submit(server, New(7, None, bytes(2_000)))
            if ("result" in answer) == (kind == "result"):
                return answer
            await asyncio.sleep(0.05)
