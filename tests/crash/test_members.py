"""Members join, move and leave under load. No operation fails, and nothing is lost."""

from pathlib import Path

import pytest

from tests.crash.clients import Load
from tests.crash.processes import PATIENT, Cluster
from tests.crash.server import Status
from tests.support.profiles import SEED

pytestmark = pytest.mark.live


async def test_members_change_under_load(directory: Path) -> None:
    async with Cluster(directory, **PATIENT) as cluster:
        await cluster.start()
        async with Load(cluster, SEED, backs_off=True) as load:
            await cluster.progress(200)
            load.longest_gap_s = 0.0
            for name in ("node-4", "node-5"):
                await cluster.join(name)
                await cluster.progress()
            emptied, moved, *_ = cluster.followers
            assert await emptied.stop() == Status.STOPPED
            emptied.delete_data()
            await emptied.start()
            await emptied.wait_started()
            await cluster.wait_for_vote(emptied.name)
            await cluster.wait_caught_up(emptied)
            assert await moved.stop() == Status.STOPPED
            await cluster.move(moved)
            await moved.start()
            await moved.wait_started()
            await cluster.wait_caught_up(moved)
            for server in (cluster.leader, cluster.followers[0]):
                assert await cluster.remove(server) == Status.STOPPED, server.last_log_line
                await cluster.progress()
        assert not load.unknown
        assert load.longest_gap_s < 10  # 0.3 s on an idle machine
        assert len(await cluster.check()) == 3
