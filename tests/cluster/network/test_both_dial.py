"""Both nodes of a pair dial, and get one connection if either can reach the other."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from ritornello_cluster.network.errors import RefusedByPeer
from ritornello_cluster.network.handshake import Role
from ritornello_cluster.network.settings import Address, Security
from tests.cluster.network.nodes import (
    LOOPBACK,
    NOWHERE,
    WAIT_S,
    Node,
    Stranger,
    handshake,
    settings_with,
)
from tests.cluster.network.surroundings import Authority, fake_resolver
from tests.support.waiting import until

pytestmark = pytest.mark.live


# A test that waits for one of these timeouts fails.
PATIENT = settings_with(handshake_timeout_ms=60_000, silence_timeout_ms=600_000)

either_order = pytest.mark.parametrize(("caller", "called"), ["ab", "ba"])


@contextlib.contextmanager
def hanging() -> Iterator[Address]:
    """An address at which nothing answers."""
    with socket.create_server((LOOPBACK, 0)) as silent:
        yield Address(*silent.getsockname())


async def exchange(one: Node, other: Node) -> None:
    """Wait until two nodes are connected, and a payload has passed in each direction."""
    for sender, receiver in ((one, other), (other, one)):
        peer = receiver.transport.identity.node_id
        await sender.wait_connected(peer)
        count = len(receiver.listener.payloads)
        assert sender.transport.send(peer, b"hello")
        await receiver.wait_for_payloads(count + 1)


@contextlib.asynccontextmanager
async def dialed_by(node: Node, peer: str) -> AsyncIterator[Stranger]:
    """Let a node dial its peer, and give the test the other end of this connection."""
    calls = asyncio.Queue[Stranger]()
    async with await asyncio.start_server(
        lambda *ends: calls.put_nowait(Stranger(*ends)), LOOPBACK, 0
    ) as server:
        node.transport.set_peers({peer: [Address(*server.sockets[0].getsockname())]})
        call = await asyncio.wait_for(calls.get(), WAIT_S)
        server.close()
        with contextlib.closing(call.writer):
            yield call


@pytest.mark.quick
@either_order
@pytest.mark.parametrize("stale", ["refuses", "hangs", "no name", "another node", "other cluster"])
async def test_nodes_connect_if_only_one_can_reach_the_other(
    caller: str, called: str, stale: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with hanging() as silent:
        async with (
            Node("c", {called: NOWHERE}) as third,
            Node(caller, {}, cluster_id="band") as foreign,
        ):
            found = {
                "refuses": [NOWHERE],
                "hangs": [silent],
                "no name": [],
                "another node": [third.address],
                "other cluster": [foreign.address],
            }
            asked = fake_resolver(monkeypatch, {"stale": found[stale]})
            async with Node(called, {caller: Address("stale", 1)}, settings=PATIENT) as one:
                await until(lambda: asked["stale"])
                async with Node(caller, {called: one.address}) as other:
                    await exchange(one, other)
                    assert one.listener.connections == [("+", caller, 1)]
                    assert other.listener.connections == [("+", called, 1)]


async def test_nodes_that_dial_at_once_report_one_connection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    duplicates = 0
    for _ in range(10):
        async with Node("a", {}) as a, Node("b", {}) as b:
            a.transport.set_peers({"b": [b.address]})
            b.transport.set_peers({"a": [a.address]})
            await exchange(a, b)
            await exchange(a, b)
            assert a.listener.connections == [("+", "b", 1)]
            assert b.listener.connections == [("+", "a", 1)]
            assert [one for one in caplog.records if one.levelno > logging.INFO] == []
            duplicates += a.counters["duplicates"]
        caplog.clear()
    assert duplicates


async def test_the_smaller_id_refuses_a_call_once_it_has_sent_its_own_proof() -> None:
    async with Node("a", {}) as a, dialed_by(a, "b") as own, Stranger.dial(a.address) as call:
        answering = handshake(Role.ACCEPTOR, "b")
        own.send(*answering.receive(await own.receive()))
        proof = await own.receive()
        with pytest.raises(RefusedByPeer, match="duplicate"):
            await call.shake(handshake(Role.DIALER, "b"))
        own.send(*answering.receive(proof), b"chosen")
        await a.wait_for_payloads(1)
        assert a.listener.events == [("+", "b", 1), ("b", b"chosen")]


async def test_the_smaller_id_gives_up_its_own_call_once_it_has_accepted_one() -> None:
    async with Node("a", {}) as a, dialed_by(a, "b") as own, Stranger.dial(a.address) as call:
        await call.shake(handshake(Role.DIALER, "b"))
        with pytest.raises(RefusedByPeer, match="duplicate"):
            await own.shake(handshake(Role.ACCEPTOR, "b"))
        call.send(b"chosen")
        await a.wait_for_payloads(1)
        assert a.listener.events == [("+", "b", 1), ("b", b"chosen")]


@either_order
@pytest.mark.parametrize("role", Role, ids=lambda role: f"was {role.name.lower()}")
async def test_a_restarted_node_replaces_its_half_dead_connection(
    caller: str, called: str, role: Role
) -> None:
    async with Node(called, {caller: NOWHERE}, settings=PATIENT) as one:
        opening = Stranger.dial(one.address) if role is Role.DIALER else dialed_by(one, caller)
        async with opening as former:
            await former.shake(handshake(role, caller))
            await one.wait_connected(caller)
            async with Node(caller, {called: one.address}, incarnation=2) as restarted:
                await exchange(restarted, one)
                assert await former.wait_closed()
                events = [("+", caller, 1), ("-", caller), ("+", caller, 2)]
                assert one.listener.connections == events
                assert one.listener.ended == []


@either_order
async def test_a_node_dials_when_a_connection_that_it_accepted_ends(
    caller: str, called: str
) -> None:
    async with Node(called, {caller: NOWHERE}) as one, Node(caller, {called: NOWHERE}) as other:
        async with Stranger.dial(one.address) as call:
            await call.shake(handshake(Role.DIALER, caller))
            one.transport.set_peers({caller: [other.address]})
        await exchange(other, one)


@either_order
async def test_a_caller_needs_a_certificate_for_its_name(
    caller: str, called: str, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    async with Node(called, {caller: NOWHERE}, security=authority.security(called)) as one:
        peers = {called: one.address}
        async with Node(caller, peers, security=authority.security(caller, "c")):
            await one.wait_for_counts(1, "refused_certificate")
        assert one.listener.events == []
        async with Node(caller, peers, security=authority.security(caller)) as other:
            await exchange(one, other)


async def test_the_problem_stays_the_same_while_both_nodes_are_refused() -> None:
    other = Security(secret=b"some other secret")
    async with Node("a", {}) as a, Node("b", {"a": a.address}, security=other) as b:
        a.transport.set_peers({"b": [b.address]})
        problems = set()
        for count in range(1, 6):
            await a.wait_for_counts(count, "refused_secret", "refused_by_peer")
            problems.add(a.transport.problem("b"))
        assert problems == {"it has a different secret"}
