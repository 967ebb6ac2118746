"""Nodes that restart at new addresses, while a DNS cache still has the old ones."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from ritornello.testing.ports import free_ports
from ritornello_cluster import Node, startup
from ritornello_cluster.network.settings import Address
from ritornello_state.operations import New
from tests.cluster.network.nodes import SETTINGS
from tests.cluster.network.surroundings import fake_resolver
from tests.cluster.nodes import running, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.live


class Pods:
    """Three nodes that find each other by name. The first one leads."""

    def __init__(self, nodes: list[Node], names: dict[str, list[Address]]) -> None:
        self.nodes = nodes
        self._names = names

    async def move(self, number: int) -> Node:
        """Restart a node at a new address, and wait until it has caught up."""
        address = Address("127.0.0.1", *free_ports(1))
        await self.nodes[number].stop()
        node = self.nodes[number] = Node(replace(self.nodes[number].settings, bind=address))
        await node.start()
        await node.wait_until_ready()
        return node

    def expire_cache(self) -> None:
        self._names.update({one.settings.node_id: [one.settings.bind] for one in self.nodes})


@pytest.fixture
async def pods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pods]:
    settings = three_nodes(tmp_path)
    names = {one.node_id: [one.bind] for one in settings}
    fake_resolver(monkeypatch, names)
    peers = {name: Address(name, 1) for name in names}
    async with running(
        [replace(one, peers=peers, transport=SETTINGS) for one in settings]
    ) as nodes:
        await until(lambda: all(nodes[1].status().peers.values()))
        assert await nodes[0].transfer("node-1")
        yield Pods(nodes, names)


async def test_a_moved_node_can_replace_the_leader(pods: Pods) -> None:
    moved = await pods.move(2)
    await until(lambda: not moved.replica.startup.awaited)
    assert moved.status().peers == {"node-1": True, "node-2": True}
    await pods.nodes[0].stop()
    await moved.submit(New(7))


async def test_the_second_moved_node_waits_until_it_is_connected_to_the_first(pods: Pods) -> None:
    first = await pods.move(2)
    await until(lambda: not first.replica.startup.awaited)
    await asyncio.sleep(0.15)  # a pulse
    second = await pods.move(1)
    assert second.replica.startup.awaited == ["node-3"]
    await second.submit(New(7))
    await until(lambda: "node-2" in first.replica.peer_statuses["node-1"].connected)
    assert first.replica.startup.awaited == []
    pods.expire_cache()
    await until(lambda: not second.replica.startup.awaited)
    await pods.nodes[0].stop()
    await second.submit(New(7))


async def test_a_node_does_not_wait_for_a_dead_one(pods: Pods) -> None:
    await pods.nodes[2].stop()
    assert (await pods.move(1)).replica.startup.awaited == []


async def test_the_wait_has_a_limit(pods: Pods, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "WAIT_MAX_S", 0.2)
    await pods.move(2)
    second = await pods.move(1)
    await until(lambda: not second.replica.startup.awaited)
    assert second.status().peers == {"node-1": True, "node-3": False}
