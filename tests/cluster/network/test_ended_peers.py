"""A node learns at once that the process of a peer has ended."""

import pytest

from tests.cluster.network.nodes import Node, pair

pytestmark = pytest.mark.live


async def test_a_peer_whose_port_refuses_connections_is_reported_as_ended() -> None:
    async with pair() as (a, b):
        await b.transport.stop()
        await a.listener.until(lambda: a.listener.ended == ["b"])


async def test_a_node_that_does_not_dial_a_peer_reports_its_end_too() -> None:
    async with Node("b", {}) as b, Node("a", {"b": b.address}) as a:
        b.transport.set_peers({"a": [a.address]})
        await a.wait_connected("b")
        await b.wait_connected("a")
        await a.transport.stop()
        await b.listener.until(lambda: b.listener.ended == ["a"])


async def test_a_lost_connection_to_a_live_peer_is_no_end() -> None:
    async with pair() as (a, b):
        link = b.transport._links["a"]  # noqa: SLF001 - a network fault breaks the connection
        link.connection.transport.abort()
        await a.listener.until(lambda: a.listener.connections.count(("+", "b", 1)) == 2)
        assert a.listener.ended == []
