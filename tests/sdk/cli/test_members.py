"""Adding and removing members from the command line."""

import asyncio
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from ritornello.cli import INTERRUPTED
from ritornello.sync import Client
from ritornello_cluster import Node
from tests.api.servers import cluster_of_three, one_more, running, three_nodes
from tests.sdk.cli.commands import LONG_S, Shell
from tests.waiting import until

pytestmark = pytest.mark.live


async def test_a_node_is_added_and_removed(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as nodes:
        shell = Shell(",".join(one.url for one in nodes))
        new = one_more(nodes[0], "node-4")
        words = ("members", "add", "node-4", str(new.node.bind))

        def interrupted() -> str:
            with shell.begin(*words) as process:
                assert process.stderr is not None
                assert "node-4: not connected yet" in process.stderr.readline()
                process.send_signal(signal.SIGINT)
                assert process.wait(LONG_S) == INTERRUPTED
                return process.stderr.read()

        assert "node-4 is still being added" in await asyncio.to_thread(interrupted)
        (row,) = (await asyncio.to_thread(shell.good, *words, "--no-wait")).rows
        assert row[:5] == ["node-4", str(new.node.bind), "learner", "", "NOT CONNECTED"]
        async with running([new]) as (joined,):
            result = await asyncio.to_thread(shell.good, *words)
            assert result.rows[0][2] == "voter"
            listed = await asyncio.to_thread(shell.good, "--json", "members", "list")
            assert [one["id"] for one in listed.jsons] == ["node-1", "node-2", "node-3", "node-4"]
            removed = await asyncio.to_thread(shell.good, "members", "remove", "node-4")
            assert removed.out == "node-4\tremoved\n"
            await joined.task
        assert (await asyncio.to_thread(shell, "members", "remove", "node-4")).status == 4


@pytest.mark.parametrize("at_first", [[], [True, True, False] * 6], ids=["at once", "later"])
async def test_only_a_member_that_stays_unlisted_counts_as_removed(
    at_first: list[bool], tmp_path: Path, monkeypatch
) -> None:
    """Behind a load balancer, any list can come from a node that is behind."""
    members, lacks_it = Client.members, at_first.copy()
    monkeypatch.setattr("ritornello.cli.commands.members._LOOK_S", 0)

    def listed(client):
        is_lacking = lacks_it.pop(0) if lacks_it else True
        return [one for one in members(client) if not (is_lacking and one.id == "node-4")]

    monkeypatch.setattr(Client, "members", listed)
    async with cluster_of_three(tmp_path) as nodes:
        words = ("members", "add", "node-4", str(one_more(nodes[0], "node-4").node.bind))
        result = await asyncio.to_thread(Shell(nodes[0].url), *words)
    assert "node-4 was removed" in result.errors
    assert not lacks_it


def with_replica(settings, **changes):
    replica = replace(settings.node.replica, **changes)
    return replace(settings, node=replace(settings.node, replica=replica))


async def test_a_standby_is_refused_below_its_level(tmp_path: Path) -> None:
    async with running([with_replica(one, level=10) for one in three_nodes(tmp_path)]) as nodes:
        shell = Shell(",".join(one.url for one in nodes))
        new = one_more(nodes[0], "far")
        words = ("members", "add", "far", str(new.node.bind))
        async with Node(with_replica(new, is_standby=True).node):
            result = await asyncio.to_thread(shell, *words)
        assert result.status == 1
        assert "far was not added. far has `node.standby`, which needs level 11" in result.errors
        await until(lambda: all(len(one.front.gateway.members()) == 3 for one in nodes))
        # The refusal is forgotten, and the same disk can join without the setting.
        await asyncio.to_thread(shell.good, *words, "--no-wait")
        async with running([new]):
            assert (await asyncio.to_thread(shell.good, *words)).rows[0][2] == "voter"


def test_removing_a_member_at_a_terminal_asks_for_confirmation(shell: Shell) -> None:
    result = shell.at_terminal("members", "remove", "node-9", typed=b"n\n")
    assert (result.status, "Remove node-9? Its server stops." in result.out) == (130, True)
    assert "?" not in shell.at_terminal("members", "remove", "node-9", "--yes").out
