"""A node with a new disk and a late clock, until its clock is corrected."""

import asyncio
import shutil
from pathlib import Path

import pytest

from ritornello_cluster import Node
from ritornello_cluster import node as node_module
from ritornello_state.operations import New
from tests.cluster.nodes import all_voters, running, three_nodes, votes
from tests.support.waiting import until

pytestmark = pytest.mark.live


async def test_it_names_one_reason_and_keeps_its_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = three_nodes(tmp_path)
    async with running(settings) as nodes:
        await nodes[2].stop()
        shutil.rmtree(settings[2].data_directory)
        behind_ms = 3_600_000
        now_ms = node_module._wall_ms  # noqa: SLF001 - the only way to a wrong clock
        monkeypatch.setattr(node_module, "_wall_ms", lambda: now_ms() - behind_ms)
        async with Node(settings[2]) as again:
            outage = again.replica.outage
            await until(lambda: "its clock is behind" in outage.reason)
            for _ in range(50):
                await asyncio.sleep(0.02)
                assert "clock is behind" in outage.reason
                assert "earlier release" not in outage.reason
            client = again.consumer(b"client")
            behind_ms = 0
            await again.wait_until_ready()
            assert again.consumer(b"client") != client
            await again.submit(New(7, consumer=client))
            assert client in again.machine.consumers()
            assert not list(again.replica._earlier_consumers())  # noqa: SLF001 - else it loses its work
            await until(lambda: votes(again) == all_voters(settings))
