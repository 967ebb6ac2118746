"""Adding and removing members from the command line."""

import asyncio
import signal
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from ritornello.cli import INTERRUPTED
from ritornello_cluster import Node
from tests.api.servers import cluster_of_three, one_more, running, three_nodes
from tests.cluster import nodes as bare_nodes
from tests.sdk.cli.commands import LONG_S, Shell
from tests.support.waiting import until
from tests.support.web_servers import web_server

pytestmark = pytest.mark.live

MSGPACK = {"Accept": "application/msgpack", "Content-Type": "application/msgpack"}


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


@pytest.mark.parametrize("is_earlier_release", [False, True])
async def test_only_a_current_list_shows_that_a_new_member_was_removed(
    tmp_path, is_earlier_release
):
    async with cluster_of_three(tmp_path) as nodes, aiohttp.ClientSession(nodes[0].url) as http:
        shell = Shell(nodes[0].url)
        async with http.get("/v1/members", headers=MSGPACK) as answer:
            old_list = await answer.read()
        current_lists_asked = 0

        async def balance(request):
            """Like a load balancer whose stale lists all come from a node that is behind."""
            nonlocal current_lists_asked
            if request.method == "GET" and not request.query:
                return web.Response(body=old_list)
            if request.method == "GET":
                current_lists_asked += 1
                if current_lists_asked == 3:
                    await asyncio.to_thread(shell.good, "members", "remove", "node-4")
            path = request.path_qs
            if is_earlier_release and current_lists_asked < 5:
                path = path.replace("consistency", "unknown")  # so that the node answers 400
            body = await request.read()
            async with http.request(request.method, path, data=body, headers=MSGPACK) as answer:
                return web.Response(body=await answer.read(), status=answer.status)

        async with web_server(web.route("*", "/v1/members{id:.*}", balance)) as port:
            words = ("members", "add", "node-4", str(one_more(nodes[0], "node-4").node.bind))
            result = await asyncio.to_thread(Shell(f"http://127.0.0.1:{port}"), *words)
    assert "node-4: not listed" in result.errors
    assert "node-4 was removed" in result.errors
    assert current_lists_asked == (5 if is_earlier_release else 3)


def with_replica(settings, **changes):
    replica = replace(settings.node.replica, **changes)
    return replace(settings, node=replace(settings.node, replica=replica))


async def test_with_the_printed_peers_emptied_voters_wait_for_the_standby(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    async with running(settings) as nodes:
        shell = Shell(",".join(one.url for one in nodes))
        far = with_replica(one_more(nodes[0], "far"), is_standby=True).node
        async with Node(far):
            result = await asyncio.to_thread(shell, "members", "add", "far", str(far.bind))
    printed = result.errors.partition("--node-peers ")[2].strip().split(",")
    assert sorted(printed) == sorted(f"{name}={address}" for name, address in far.peers.items())

    voters = [replace(one.node, peers=far.peers) for one in settings]
    async with bare_nodes.running(voters):  # with their data, they do not need the standby
        pass
    emptied = [replace(one, data_directory=tmp_path / f"empty-{one.node_id}") for one in voters]
    async with bare_nodes.started(emptied) as empty:
        waits = "waits for all its nodes: far cannot be reached"
        await until(lambda: all(waits in node.replica.outage.reason for node in empty))


def test_removing_a_member_at_a_terminal_asks_for_confirmation(shell: Shell) -> None:
    result = shell.at_terminal("members", "remove", "node-9", typed=b"n\n")
    assert (result.status, "Remove node-9? Its server stops." in result.out) == (130, True)
    assert "?" not in shell.at_terminal("members", "remove", "node-9", "--yes").out
