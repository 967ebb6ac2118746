"""Adding and removing members over HTTP, while the cluster serves requests."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from ritornello_api.process import release
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.server import Server
from ritornello_state.levels import LEVEL
from tests.api.http.client import Client, client
from tests.api.servers import READY_S, cluster_of_three, one_more, running
from tests.support.waiting import until

pytestmark = pytest.mark.live


MEMBERS = "/v1/members"


async def test_a_node_is_added_and_removed_and_then_stops(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster_of_three(tmp_path) as nodes, client(nodes[0]) as caller:
        new = one_more(nodes[0], "node-4")
        address = {"address": str(new.node.bind)}
        added = await caller.put(f"{MEMBERS}/node-4", json=address)
        assert (added.status, added.json["role"], added.json["connected"]) == (
            200,
            "learner",
            False,
        )
        async with running([new]) as (joined,), client(joined) as at_joined:
            await until(lambda: all(one.is_voter for one in joined.front.gateway.members()))
            members = (await caller.get(MEMBERS)).json["members"]
            assert [one["id"] for one in members] == ["node-1", "node-2", "node-3", "node-4"]
            assert sum(one["leader"] for one in members) == 1
            again = await caller.put(f"{MEMBERS}/node-4", json=address)
            assert (again.json["role"], again.json["connected"]) == ("voter", True)
            left = await at_joined.delete(f"{MEMBERS}/node-4")  # a node can remove itself
            assert [one["id"] for one in left.json["members"]] == ["node-1", "node-2", "node-3"]
            assert await joined.task == ExitStatus.STOPPED
            assert "node-4 was removed from its cluster" in caplog.text
        assert (await caller.delete(f"{MEMBERS}/node-4")).problem == (404, "member_not_found")


async def test_only_a_current_list_needs_a_majority(tmp_path: Path) -> None:
    current = f"{MEMBERS}?consistency=linearizable"
    async with cluster_of_three(tmp_path) as nodes, client(nodes[0]) as caller:
        assert len((await caller.get(current)).json["members"]) == 3
        await asyncio.gather(nodes[1].leave(), nodes[2].leave())
        assert len((await caller.get(MEMBERS)).json["members"]) == 3
        refused = await caller.get(current, headers={"Ritornello-Timeout": "0.2"})
        assert refused.status in {503, 504}


async def test_a_removal_that_stops_the_cluster_must_be_forced(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as nodes, client(nodes[0]) as caller:
        await nodes[2].leave()
        refused = await caller.delete(f"{MEMBERS}/node-2")
        assert refused.problem == (409, "member_change_refused")
        assert "Start or remove node-3 first; `force`" in refused.json["detail"]
        assert (await caller.delete(f"{MEMBERS}/node-2?force=perhaps")).status == 400
        assert (await caller.delete(f"{MEMBERS}/node-3")).status == 200
        again = Server(nodes[2].server.settings)  # the node was not running when it was removed
        await again.start()
        async with asyncio.timeout(READY_S):
            assert await again.run() == ExitStatus.STOPPED


async def test_addresses_are_read_as_in_the_settings(caller: Client) -> None:
    for address, status, says in (
        ("10.0.0.4", 400, "write host:port"),
        ("10.0.0.4:0", 400, "write the port"),
        ("http://10.0.0.4:7600", 400, "write host:port"),
        ("::1:7600", 400, "[fd00::2]:7600"),
        ("", 400, "write host:port"),
        (" LocalHost:7600 ", 409, "accepts no connections from other nodes"),
    ):
        answer = await caller.put(f"{MEMBERS}/node-4", json={"address": address})
        assert answer.status == status
        assert says in answer.json["detail"]


async def test_a_single_node_is_its_only_member(caller: Client) -> None:
    (alone,) = (await caller.get(MEMBERS)).json["members"]
    assert (alone["id"], alone["role"], alone["leader"]) == ("node-1", "voter", True)
    assert (await caller.delete(f"{MEMBERS}/node-1")).problem == (409, "member_change_refused")
    assert (await caller.put(f"{MEMBERS}/no id", json={"address": "a:1"})).status == 400
    assert (await caller.get("/v1/cluster")).json["level"] == LEVEL


async def test_every_node_knows_the_condition_of_the_others(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as nodes, client(nodes[0]) as caller:

        async def members() -> list[dict[str, Any]]:
            found: list[dict[str, Any]] = (await caller.get(MEMBERS)).json["members"]
            return found

        await caller.get_until(
            MEMBERS, lambda at: all(one["is_ready"] for one in at.json["members"])
        )
        for one in await members():
            assert (one["version"], one["problem"], one["lag"]) == (release.version(), "", 0)
            assert 0 < one["disk_free_bytes"] < one["disk_bytes"]
            assert abs(one["clock_off_ms"]) < 1000
        started_ms = (await members())[2]["started_ms"]
        await nodes[2].leave()
        await until(lambda: not nodes[0].front.gateway.status().peers["node-3"])
        gone = (await members())[2]
        assert (gone["connected"], gone["is_ready"], gone["lag"]) == (False, None, None)
        assert (gone["version"], gone["started_ms"]) == (release.version(), started_ms)
