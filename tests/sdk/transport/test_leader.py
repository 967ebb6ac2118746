"""A client with several addresses uses the leader, but never depends on it."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from ritornello import Client, Options
from ritornello.errors import NotConnected
from ritornello.transport import connection, rest
from tests.api.servers import Running, cluster_of_three
from tests.sdk.proxy import proxy
from tests.support.waiting import until

pytestmark = pytest.mark.live

HOUR_S = 3_600


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Running]]:
    """Three nodes, the leader first. No time limit helps a client, or makes it miss the leader."""
    monkeypatch.setattr(connection, "_QUIET_S", HOUR_S)
    monkeypatch.setattr(rest, "_STRAGGLER_S", HOUR_S)
    async with cluster_of_three(tmp_path) as found:
        yield sorted(found, key=lambda one: not one.front.gateway.status().is_leader)


async def node_of(urls: list[str], options: Options | None = None) -> str:
    async with Client(urls, options=options) as client:
        await client.new(7, after=60)
        return client.node


async def test_the_leader_is_the_default_unless_it_refuses(nodes, monkeypatch) -> None:
    leader, urls = nodes[0], [one.url for one in nodes]
    assert {await node_of(urls) for _ in range(5)} == {leader.node_id}
    async with asyncio.timeout(60):
        while await node_of(urls, Options(prefer="any")) == leader.node_id:
            pass
    connect = connection.Connection._connect

    async def refuse(self: connection.Connection, url: str) -> connection.Socket:
        if url == leader.url:
            raise NotConnected("too many connections")
        return await connect(self, url)

    monkeypatch.setattr(connection.Connection, "_connect", refuse)
    assert await node_of(urls) != leader.node_id


async def test_a_waiting_call_does_not_delay_the_move_to_a_new_leader(nodes) -> None:
    async with Client([one.url for one in nodes], options=Options(follow_s=0.1)) as client:
        session = await client.new(7)
        waiting = asyncio.ensure_future(client.get(session.id, wait=50))
        await until(lambda: len(nodes[0].front.endings))
        await client.transfer(nodes[1].node_id)
        await until(lambda: client.node == nodes[1].node_id)
        assert not waiting.done()
        await session.park("enough")
        assert (await waiting).phase == "parked"


async def test_a_silent_leader_holds_up_no_client(nodes, monkeypatch) -> None:
    leader, successor, other = nodes
    options = Options(connect_s=HOUR_S, silence_s=HOUR_S, follow_s=HOUR_S)
    async with proxy(urlsplit(leader.url).port) as way, Client(other.url) as admin:
        urls = [f"http://127.0.0.1:{way.port}", successor.url, other.url]
        async with Client(urls, options=options) as client:
            await client.new(7, after=60)
            assert client.node == leader.node_id
            monkeypatch.setattr(rest, "_STRAGGLER_S", 0.1)
            way.is_silent = True
            assert await node_of(urls, options) != leader.node_id
            creating = asyncio.ensure_future(client.new(7, after=60, timeout=60))
            await admin.transfer(successor.node_id)
            await creating
            assert client.node == successor.node_id
            way.drop()


async def test_the_leader_learns_which_followers_have_clients(nodes) -> None:
    leader, follower, _ = nodes
    replica = leader.front.gateway._node.replica
    progress = replica.member.replication.progress[follower.node_id]
    async with Client(follower.url) as client:
        await client.new(7, after=60)
        await until(lambda: progress.has_clients)
    await until(lambda: not progress.has_clients)
