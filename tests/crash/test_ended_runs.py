"""After kills, power cuts and disk faults, each node's history has each ended session once."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest

from ritornello_state.limits import DAY_MS, MIB
from ritornello_state.operations import DeleteHistory, Erase, New, Remove, SetPolicy, Txn
from ritornello_state.policy import History
from ritornello_state.results import unpack_result
from tests.crash.clients import _tupled, submit
from tests.crash.disks import Disk, Faults
from tests.crash.power import cut_power, mounted
from tests.crash.processes import NAMES, OPERATION_TIMEOUT_MS, Cluster, Server
from tests.crash.server import Status
from tests.support.profiles import SEED

pytestmark = pytest.mark.live


THEME = 9


class Ends:
    """Ends sessions, deletes some from the history, and remembers what was acknowledged."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.random = Random(SEED)
        self.kept: set[int] = set()
        self.deleted: set[int] = set()
        self._is_running = False

    async def begin(self) -> None:
        await self.cluster.start()
        policy = SetPolicy(THEME, (("history", History.FULL + 1),))
        async with asyncio.timeout(60):
            while "result" not in await submit(self.cluster.leader, policy):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        tasks = [asyncio.create_task(self._work()) for _ in range(4)]
        self._is_running = True
        try:
            yield
        finally:
            self._is_running = False
            await asyncio.gather(*tasks)

    async def _work(self) -> None:
        while self._is_running:
            await asyncio.sleep(0.01)
            server = self.random.choice(list(self.cluster))
            if self.kept and self.random.random() < 0.1:
                session_id = self.random.choice(list(self.kept))
                self.kept.remove(session_id)
                ways = DeleteHistory(session_id, DAY_MS), Erase((session_id,), DAY_MS)
                if "result" in await submit(server, self.random.choice(ways)):
                    self.deleted.add(session_id)
            else:
                await self.end(server)

    async def end(self, server: Server, size_bytes: int = 300) -> bool:
        key = self.random.randbytes(8)
        new = New(THEME, key, bytes(size_bytes), repeat_after_ms=DAY_MS)
        answer = await submit(server, Txn((new, Remove((THEME, key), None))))
        if "result" in answer:
            self.kept.add(unpack_result(_tupled(answer["result"])).results[0].session_id)
        return "result" in answer

    async def progress(self, count: int = 100) -> None:
        goal = len(self.kept) + count
        await self.cluster.until(lambda: len(self.kept) >= goal, f"{count} ends", 60)

    async def check(self) -> None:
        """Wait until no node has a gap. A deleted run must not be there before that either."""
        await self.cluster.start()
        async with asyncio.timeout(90):
            for server in self.cluster:
                await self.cluster.wait_caught_up(server)
                while True:
                    answer = await server.request("ended", timeout_ms=OPERATION_TIMEOUT_MS)
                    ids = answer.get("ids", [])
                    assert len(set(ids)) == len(ids)
                    assert self.deleted.isdisjoint(ids)
                    if answer.get("gaps") == []:
                        break
                    await asyncio.sleep(0.2)
                assert self.kept <= set(ids)


async def test_kills_and_a_lost_file_lose_no_run(directory: Path) -> None:
    async with Cluster(directory) as cluster:
        ends = Ends(cluster)
        await ends.begin()
        async with ends.running():
            for who in ("leader", "follower"):
                await ends.progress()
                victim = cluster.victim(ends.random, who)
                victim.kill()
                await ends.progress(200)  # enough for a snapshot
                if who == "follower":
                    (victim.directory / "history.db").unlink()
                await cluster.start()
            for server in cluster:
                server.kill()
        await ends.check()


@pytest.mark.needs("root")
async def test_a_power_cut_leaves_no_gap_on_a_single_node(directory: Path) -> None:
    with mounted(directory, NAMES[:1]) as disks:
        paths = {name: disk.mount / "data" for name, disk in disks.items()}
        async with Cluster(directory / "logs", NAMES[:1], paths) as cluster:
            ends = Ends(cluster)
            await ends.begin()
            for _ in range(3):
                async with ends.running():
                    await ends.progress(ends.random.randrange(150, 400))
                    await cut_power(cluster, list(disks.values()))
                await ends.check()


@pytest.mark.needs("cc")
async def test_a_node_works_while_the_syncs_of_its_history_fail(directory: Path) -> None:
    faults = Faults(directory)
    async with Cluster(directory, NAMES[:1]) as cluster:
        (server,), ends = cluster, Ends(cluster)
        faults.preload(server)
        await ends.begin()
        async with ends.running():
            await ends.progress()
            faults.set_fault(server, "fail", "history.db")
            await cluster.until(lambda: "history is not written" in server.log.read_text(), "it")
            await ends.progress()
            faults.clear(server)
        await ends.check()
        assert await cluster.stop() == [Status.STOPPED]


@pytest.mark.needs("root")
async def test_the_history_shrinks_before_the_node_refuses_data(directory: Path) -> None:
    disk = Disk(directory / "disk.img", directory / NAMES[0], 256)
    try:
        async with Cluster(directory, NAMES[:1]) as cluster:
            (server,), ends = cluster, Ends(cluster)
            await ends.begin()
            for _ in range(200):
                assert await ends.end(server, 100_000)
            path = server.directory / "history.db"
            await cluster.until(lambda: path.stat().st_size > 18 * MIB, "the rows")
            # The node refuses new sessions below 64 MiB. Without the history, it has more.
            for number in range(shutil.disk_usage(disk.mount).free // MIB - 56):
                (disk.mount / f"ballast-{number}").write_bytes(bytes(MIB))
                if shutil.disk_usage(disk.mount).free < 90 * MIB:
                    await asyncio.sleep(0.3)
                    assert await ends.end(server)
            await cluster.until(lambda: path.stat().st_size < 13 * MIB, "a smaller file")
            await ends.check()  # the summaries are still there
    finally:
        disk.remove()


@pytest.mark.needs("root")
async def test_the_history_stays_if_its_loss_would_not_end_a_shortage(directory: Path) -> None:
    disk = Disk(directory / "disk.img", directory / NAMES[0], 256)
    try:
        async with Cluster(directory, NAMES[:1]) as cluster:
            (server,), ends = cluster, Ends(cluster)
            await ends.begin()
            for _ in range(40):
                assert await ends.end(server, 400_000)
            path, ballast = server.directory / "history.db", disk.mount / "ballast"
            await cluster.until(lambda: path.stat().st_size > 10 * MIB, "the rows")
            with ballast.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk.mount).free - 8 * MIB)
            await asyncio.sleep(4)  # the node tidies its history every second
            ballast.unlink()
            await ends.check()
            assert path.stat().st_size > 10 * MIB
    finally:
        disk.remove()
