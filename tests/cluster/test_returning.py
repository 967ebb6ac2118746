"""A removed member returns with its old disk when it is added again."""

import asyncio

import pytest

from ritornello_cluster import Node, RemovedError
from ritornello_state.operations import New
from tests.cluster.nodes import all_voters, one_more_node, ready_node, running, three_nodes, votes
from tests.support.waiting import until

pytestmark = pytest.mark.live


async def test_a_removed_member_returns_with_its_old_disk(tmp_path):
    settings = three_nodes(tmp_path)
    removed = settings[2]
    async with running(settings) as nodes:
        await nodes[0].submit(New(7, b"a", b"kept"))
        await nodes[0].remove_member("node-3")
        async with asyncio.timeout(60):
            assert isinstance(await nodes[2].failure(), RemovedError)
        await nodes[2].stop()
        for _ in range(2):  # a supervisor may restart the node again and again
            async with Node(removed) as again, asyncio.timeout(60):
                with pytest.raises(RemovedError, match="ritornello members add"):
                    raise await again.failure()
        await nodes[0].submit(New(7, b"b", b"new"))
        await nodes[0].add_member("node-3", removed.peers["node-3"])
        async with Node(removed) as back:
            await until(lambda: votes(back) == all_voters(settings))
            await back.wait_until_ready()
            assert back.machine.session((7, b"b")).data == b"new"
            await back.submit(New(7, b"c"))


async def test_a_removed_member_that_waits_returns_without_a_restart(tmp_path):
    settings = three_nodes(tmp_path)
    fourth = one_more_node(settings, "node-4")  # `node.peers` of the others does not name it
    address = fourth.peers["node-4"]
    async with running(settings) as nodes:
        await nodes[0].add_member("node-4", address)
        async with ready_node(fourth) as joined:
            await until(lambda: votes(joined).get("node-4", False))
            await nodes[0].remove_member("node-4")
            async with asyncio.timeout(60):
                assert isinstance(await joined.failure(), RemovedError)
        async with Node(fourth) as again:
            await until(lambda: "this node was removed" in again.replica.outage.reason)
            await nodes[0].add_member("node-4", address)
            await until(lambda: votes(again).get("node-4", False))
            await again.wait_until_ready()
