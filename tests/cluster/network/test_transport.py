"""Nodes that talk over real sockets on loopback."""

import asyncio
import contextlib
import errno
import gc
import logging
import os
import resource
import socket
import time
from collections import Counter
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgpack
import pytest
import trustme
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ritornello_cluster.network.connection import Connection
from ritornello_cluster.network.errors import (
    BindError,
    MalformedPayloadError,
    Reason,
    RefusedByPeer,
    TlsFilesError,
)
from ritornello_cluster.network.frames import HEADER_BYTES, PING, frame
from ritornello_cluster.network.handshake import Kind, Role, encode_proof
from ritornello_cluster.network.settings import Address, Security
from tests.cluster.network.nodes import (
    LOOPBACK,
    NOWHERE,
    SECRET,
    SECURITY,
    SETTINGS,
    WAIT_S,
    Node,
    Stranger,
    a_dials_b,
    dialed_by_a_stranger,
    handshake,
    pair,
    settings_with,
)
from tests.cluster.network.surroundings import Authority, fake_resolver
from tests.support.waiting import until

pytestmark = pytest.mark.live


# Delivery


async def test_payloads_arrive_in_order_in_both_directions_at_once() -> None:
    sizes = [1, 200, 20_000, 300_000, 7, 5_000_000, 1, 65_528, 262_136, 262_137] * 3
    sent = [bytes([i]) * size for i, size in enumerate(sizes)]
    async with pair() as (a, b):
        for payload in sent:
            assert a.transport.send("b", payload)
            assert b.transport.send("a", payload)
            await asyncio.sleep(0)
        await a.wait_for_payloads(len(sent))
        await b.wait_for_payloads(len(sent))
        assert a.listener.payloads == sent
        assert b.listener.payloads == sent
        assert a.listener.connections == [("+", "b", 1)]
        assert b.counters["frames_in"] == b.counters["frames_out"] == len(sent)


async def test_many_small_payloads_arrive_in_order() -> None:
    async with pair() as (a, b):
        for i in range(50_000):
            assert a.transport.send("b", b"%d" % i)
            if i % 1000 == 0:
                await asyncio.sleep(0)
        await b.wait_for_payloads(50_000)
        assert b.listener.payloads == [b"%d" % i for i in range(50_000)]


async def test_a_burst_is_one_write() -> None:
    async with pair() as (a, b):
        before = a.counters["writes"]
        for i in range(500):
            a.transport.send("b", b"%d" % i, may_wait=True)
        await b.wait_for_payloads(500)
        assert a.counters["writes"] == before + 1


async def test_sending_over_a_broken_connection_is_quiet(caplog: pytest.LogCaptureFixture) -> None:
    async with pair() as (a, b):
        wire = a.transport._connection_of("b").transport  # noqa: SLF001
        with socket.socket(fileno=os.dup(wire.get_extra_info("socket").fileno())) as raw:
            raw.shutdown(socket.SHUT_WR)  # so the next write fails
        for _ in range(10):  # before the loop has reported the loss
            a.transport.send("b", b"lost")
        await until(lambda: a.counters["lost"] == 1)
        assert b.listener.payloads == []
    assert [one.message for one in caplog.records if one.name == "asyncio"] == []


async def test_a_listener_can_send_from_its_callback() -> None:
    async with pair() as (a, b):
        b.listener.payload_hook = lambda peer, one: _discard(b.transport.send(peer, bytes(one)))
        a.transport.send("b", b"echo")
        await a.listener.until(lambda: a.listener.payloads == [b"echo"])


def _discard(_: object) -> None:
    pass


async def test_the_largest_frame_passes_and_one_byte_more_ends_the_connection() -> None:
    async with (
        Node("b", {"a": NOWHERE}, settings=settings_with(frame_bytes=100_000)) as b,
        Node("a", {"b": b.address}) as a,
    ):
        await a.wait_connected("b")
        a.transport.send("b", bytes(100_000))
        a.transport.send("b", bytes(100_001))
        a.transport.send("b", b"behind it")
        await b.listener.until(lambda: ("-", "a") in b.listener.events)
        assert b.listener.payloads == [bytes(100_000)]
        assert b.counters["oversized"] == 1


async def test_three_nodes_have_one_connection_for_each_pair() -> None:
    async with contextlib.AsyncExitStack() as stack:
        nodes: dict[str, Node] = {}
        for node_id in ["c", "b", "a"]:  # a node reaches only the earlier nodes
            peers = {other: NOWHERE for other in "abc" if other < node_id}
            peers |= {other: node.address for other, node in nodes.items()}
            nodes[node_id] = await stack.enter_async_context(Node(node_id, peers))
        for node_id, node in nodes.items():
            others = set(nodes) - {node_id}
            await node.wait_connected(*others)
            for other in others:
                node.transport.send(other, f"{node_id} to {other}".encode())
                assert abs(node.transport.node_info(other).wall_ms / 1000 - time.time()) < 60
        for node_id, node in nodes.items():
            await node.wait_for_payloads(2)
            told = {f"{other} to {node_id}".encode() for other in nodes if other != node_id}
            assert set(node.listener.payloads) == told
            assert node.counters["connections"] == 2
        accepted = {node_id: node.counters["accepted"] for node_id, node in nodes.items()}
        assert accepted == {"a": 0, "b": 1, "c": 2}


# Loss


async def test_a_restarted_peer_is_connected_again() -> None:
    async with pair() as (a, b):
        address = b.address
        await b.transport.stop()
        await a.listener.until(lambda: not a.transport.is_connected("b"))
        assert not a.transport.send("b", b"lost")
        await a.wait_for_counts(3, "dial_failures")
        async with Node("b", {"a": NOWHERE}, bind=address, incarnation=2) as later:
            await a.wait_connected("b")
            assert a.transport.send("b", b"found")
            await later.listener.until(lambda: later.listener.payloads == [b"found"])
            assert a.listener.events == [("+", "b", 1), ("-", "b"), ("+", "b", 2)]


@pytest.mark.usefixtures("no_collector")
async def test_a_closed_connection_is_freed_without_the_garbage_collector() -> None:
    async with Node("b", {"a": NOWHERE}) as b:
        for number in range(1, 9):
            async with Node("a", {"b": b.address}, incarnation=number) as a:
                await a.wait_connected("b")
        # Each node may have an attempt to dial, and the last connection.
        await until(lambda: sum(type(one) is Connection for one in gc.get_objects()) <= 4)


async def test_stop_sends_the_remaining_payloads() -> None:
    payload = bytes(10_000_000)  # more than fits into the socket buffers
    # For a busy machine. A ping to the closed socket would reset the connection.
    slow = settings_with(close_timeout_ms=30_000, keepalive_ms=30_000, silence_timeout_ms=90_000)
    async with pair(slow) as (a, b):
        assert a.transport.send("b", payload)
        assert a.transport.send("b", b"goodbye")
        await a.transport.stop()
        assert a.listener.events == [("+", "b", 1), ("-", "b")]
        await b.listener.until(lambda: ("-", "a") in b.listener.events)
        assert b.listener.payloads == [payload, b"goodbye"]


async def test_stop_does_not_wait_for_a_peer_that_does_not_read() -> None:
    async with dialed_by_a_stranger(settings_with(close_timeout_ms=50)) as (b, stranger):
        await stranger.shake(handshake(Role.DIALER, "a"))
        await b.wait_connected("a")
        for _ in range(30):
            b.transport.send("a", bytes(1_000_000))
        await b.transport.stop()
        assert b.listener.events == [("+", "a", 1), ("-", "a")]


async def test_a_stopped_transport_neither_sends_nor_listens() -> None:
    async with pair() as (a, b):
        await a.transport.stop()
        await a.transport.stop()
        assert not a.transport.send("b", b"x")
        assert not a.transport.is_connected("b")
        with pytest.raises(RuntimeError, match="only be started once"):
            await a.transport.start()
        await b.transport.stop()
        with pytest.raises(OSError):  # noqa: PT011 - any error will do
            await asyncio.open_connection(*b.address)
        events = (list(a.listener.events), list(b.listener.events))
        await asyncio.sleep(0.05)
        assert (a.listener.events, b.listener.events) == events


async def test_a_newer_connection_replaces_the_older_one() -> None:
    async with (
        dialed_by_a_stranger() as (b, first),
        Stranger.dial(b.address) as second,
    ):
        await first.shake(handshake(Role.DIALER, "a"))
        first.send(b"early")
        await b.listener.until(lambda: b.listener.payloads == [b"early"])
        await second.shake(handshake(Role.DIALER, "a"))
        first.send(b"late")
        second.send(b"new")
        await b.listener.until(lambda: b"new" in b.listener.payloads)
        assert await first.wait_closed()
        assert b.listener.events == [
            ("+", "a", 1),
            ("a", b"early"),
            ("-", "a"),
            ("+", "a", 1),
            ("a", b"new"),
        ]
        assert b.counters["replaced"] == 1
        assert b.transport.send("a", b"to the second")
        assert await second.receive() == b"to the second"


async def test_an_earlier_incarnation_is_refused_and_a_later_one_replaces() -> None:
    async with (
        dialed_by_a_stranger() as (b, first),
        Stranger.dial(b.address) as stale,
        Stranger.dial(b.address) as later,
    ):
        await first.shake(handshake(Role.DIALER, "a", incarnation=5))
        with pytest.raises(RefusedByPeer, match="refused the handshake: incarnation") as caught:
            await stale.shake(handshake(Role.DIALER, "a", incarnation=4))
        assert caught.value.seen_incarnation == 5
        assert await stale.wait_closed()
        assert b.transport.is_connected("a")
        await later.shake(handshake(Role.DIALER, "a", incarnation=6))
        await b.listener.until(lambda: len(b.listener.events) == 3)
        assert b.listener.events == [("+", "a", 5), ("-", "a"), ("+", "a", 6)]
        assert b.counters["refused_incarnation"] == 1
        assert b.counters["replaced"] == 1


async def test_a_dialer_too_refuses_an_earlier_incarnation() -> None:
    async with Node("b", {"a": NOWHERE}, incarnation=7) as b:
        address = b.address
        async with Node("a", {"b": address}) as a:
            await a.wait_connected("b")
            await b.transport.stop()
            async with Node("b", {"a": NOWHERE}, bind=address, incarnation=6) as earlier:
                await a.wait_for_counts(2, "refused_incarnation")
                assert a.listener.events == [("+", "b", 7), ("-", "b")]
                # The refused node gets the reason, not only a closed connection.
                await earlier.wait_for_counts(2, "refused_by_peer")
                assert earlier.listener.events == []


@pytest.mark.parametrize("dials", [True, False], ids=["dials", "is dialed"])
async def test_a_node_with_an_earlier_incarnation_logs_how_to_recover(
    dials: bool, caplog: pytest.LogCaptureFixture
) -> None:
    name, other = ("a", "b") if dials else ("b", "a")
    seen, back = 1_700_000_000_000, 1_600_000_000_000  # the node lost its disk, and its clock lags
    async with contextlib.AsyncExitStack() as stack:
        ends: dict[str, Node] = {}
        for node_id in ("b", "a"):
            peers = {"a": NOWHERE} if node_id == "b" else {"b": ends["b"].address}
            node = Node(node_id, peers, incarnation=seen if node_id == name else 1)
            ends[node_id] = await stack.enter_async_context(node)
        await ends[other].wait_connected(name)
        await ends[name].transport.stop()
        address = ends[name].address
        peers = {other: ends[other].address if dials else NOWHERE}
        async with Node(name, peers, bind=address, incarnation=back) as node:
            await node.wait_for_counts(1, "refused_by_peer")
            assert node.listener.events == []
    lines = [one.getMessage() for one in caplog.records]
    text = next(line for line in lines if "refused_by_peer" in line)
    assert f"incarnation: it has seen this node in incarnation {seen}, now it is {back}" in text
    assert "correct the clock" in text
    assert "the node joins by itself" in text


async def test_a_silent_peer_is_dropped_and_a_live_one_is_not() -> None:
    quick = settings_with(keepalive_ms=20, silence_timeout_ms=100)
    async with pair(quick) as (a, b), Node("c", {"a": NOWHERE}, settings=quick) as c:
        async with Stranger.dial(c.address) as stranger:
            await stranger.shake(handshake(Role.DIALER, "a"))
            began_s = time.monotonic()
            await c.listener.until(lambda: ("-", "a") in c.listener.events)
            assert time.monotonic() - began_s >= 0.08
            assert c.counters["silent"] == 1
        await until(lambda: min(node.counters["pings_in"] for node in (a, b)) > 10)
        for node in (a, b):
            assert node.counters["silent"] == 0
            assert len(node.listener.events) == 1


async def test_a_stalled_event_loop_drops_no_peer() -> None:
    async with pair(settings_with(keepalive_ms=50, silence_timeout_ms=150)) as (a, b):
        for _ in range(3):
            await asyncio.sleep(0.12)
            time.sleep(0.2)  # noqa: ASYNC251 - this is the point
        await asyncio.sleep(0.1)
        for node in (a, b):
            assert node.counters["silent"] == 0
            assert node.counters["stalls"] >= 1
            assert len(node.listener.events) == 1


async def test_the_send_buffer_for_a_peer_that_does_not_read_is_limited() -> None:
    settings = settings_with(send_buffer_bytes=4 * 1024 * 1024)
    async with dialed_by_a_stranger(settings) as (b, stranger):
        await stranger.shake(handshake(Role.DIALER, "a"))
        await b.wait_connected("a")
        stranger.reader._transport.pause_reading()  # type: ignore[attr-defined]  # noqa: SLF001
        sent = 0
        largest = 0
        while b.transport.send("a", bytes(100_000)):
            sent += 1
            largest = max(largest, b.transport.buffered_bytes("a"))
            await asyncio.sleep(0)
            assert sent < 1000
        # The size includes the buffer of asyncio's transport.
        assert 3_000_000 < largest < 6 * 1024 * 1024
        assert b.counters["overflows"] == 1
        assert not b.transport.is_connected("a")
        await b.listener.until(lambda: ("-", "a") in b.listener.events)


@pytest.mark.parametrize("is_well_formed", [False, True], ids=["malformed", "listener fails"])
async def test_a_malformed_payload_is_not_counted_as_a_listener_error(
    is_well_formed: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(_peer: str, _payload: memoryview) -> None:
        if is_well_formed:
            raise ValueError("a defect")
        raise MalformedPayloadError("it is no message")

    async with dialed_by_a_stranger() as (b, stranger):
        b.listener.payload_hook = refuse
        await stranger.shake(handshake(Role.DIALER, "a"))
        stranger.send(b"one", b"two")
        assert await stranger.wait_closed()
        await b.listener.until(lambda: ("-", "a") in b.listener.events)
        assert b.listener.payloads == [b"one"]
        counted = (b.counters["malformed"], b.counters["listener_errors"])
        assert counted == ((0, 1) if is_well_formed else (1, 0))
        assert b.counters["unauthenticated"] == 0
    assert any(one.exc_info for one in caplog.records) is is_well_formed
    assert ("malformed: it is no message" in caplog.text) is not is_well_formed


# Strangers


async def check_refused(node: Node, stranger: Stranger, reason: str) -> None:
    """Check that the node disconnects the stranger, counts the reason, and reports no events."""
    assert await stranger.wait_closed()
    await node.wait_for_counts(1, "unauthenticated")
    counted = {k for k, v in node.counters.items() if v and k.startswith("refused")}
    assert counted == ({reason} if reason.startswith("refused") else set())
    assert node.counters[reason] == 1
    assert node.listener.events == []
    assert node.counters["connections"] == 0


@dataclass(frozen=True)
class Case:
    reason: Reason
    node_id: str = "b"
    secret: bytes | None = SECRET
    cluster_id: str = "orchestra"


@pytest.mark.parametrize(
    "case",
    [
        Case(Reason.SECRET, secret=b"some other secret"),
        Case(Reason.SECRET, secret=None),
        Case(Reason.CLUSTER, cluster_id="band"),
        Case(Reason.ITSELF, node_id="c"),
        Case(Reason.UNKNOWN_NODE, node_id="stranger"),
    ],
    ids=["other secret", "no secret", "cluster", "itself", "unknown"],
)
async def test_strangers_are_refused(case: Case, caplog: pytest.LogCaptureFixture) -> None:
    peers = {"b": NOWHERE}
    async with (
        Node("c", peers, settings=settings_with(backoff_min_ms=10_000, backoff_max_ms=10_000)) as c,
        Stranger.dial(c.address) as stranger,
    ):
        shake = handshake(Role.DIALER, case.node_id, secret=case.secret, cluster_id=case.cluster_id)
        with pytest.raises(Exception, match=f"refused the handshake: {case.reason}"):
            await stranger.shake(shake)
        await check_refused(c, stranger, f"refused_{case.reason}")
    assert f"refused_{case.reason}: " in caplog.text
    assert SECRET.decode() not in caplog.text


async def test_another_version_is_refused_and_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with dialed_by_a_stranger() as (b, stranger):
        stranger.send(msgpack.packb([Kind.HELLO, 3, 4, "orchestra", "a"]))
        await check_refused(b, stranger, "refused_version")
    assert "it speaks protocol 3.4, this node 1.2" in caplog.text


async def test_a_dialer_refuses_a_node_with_another_id() -> None:
    async with Node("c", {"a": NOWHERE}) as c, Node("a", {"b": c.address, "c": NOWHERE}) as a:
        await a.wait_for_counts(1, "refused_unknown_node")
        assert a.listener.events == []
        assert c.listener.events == []


async def test_both_sides_log_a_refusal(caplog: pytest.LogCaptureFixture) -> None:
    other = Security(secret=b"some other secret")
    async with a_dials_b(other, SECURITY) as (a, b):
        await a.wait_for_counts(2, "refused_by_peer")
        assert b.counters["refused_secret"] >= 2
        assert a.listener.events == b.listener.events == []
    assert f"cannot reach b at {b.address}: it has a different secret" in caplog.text
    assert "refused_secret: it has a different secret" in caplog.text


async def test_dialing_an_http_server_is_explained(caplog: pytest.LogCaptureFixture) -> None:
    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, LOOPBACK, 0) as server:
        address = Address(*server.sockets[0].getsockname())
        async with Node("a", {"b": address}) as a:
            await a.wait_for_counts(1, "dial_failures")
    assert f"cannot reach b at {address}: it speaks HTTP" in caplog.text


async def test_a_handshake_timeout_is_explained(caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server((LOOPBACK, 0)) as silent:  # it never accepts
        address = Address(*silent.getsockname())
        async with Node("a", {"b": address}, settings=settings_with(handshake_timeout_ms=20)) as a:
            await a.wait_for_counts(1, "dial_failures")
    assert f"cannot reach b at {address}: the handshake took too long" in caplog.text


async def test_a_replayed_handshake_is_refused() -> None:
    async with dialed_by_a_stranger() as (b, honest):
        shake = handshake(Role.DIALER, "a")
        (hello,) = shake.opening()
        honest.send(hello)
        (proof,) = shake.receive(await honest.receive())
        honest.send(proof)
        await b.wait_connected("a")
        async with Stranger.dial(b.address) as thief:
            thief.send(hello, proof, b"stolen")
            assert await thief.wait_closed()
        assert b.counters["refused_secret"] == 1
        assert b.listener.events == [("+", "a", 1)]


async def test_a_reflected_handshake_is_refused() -> None:
    # The attacker has no secret, so it sends the node's own hello back to the node.
    # It does so on the same connection, and on a new one.
    async with (
        dialed_by_a_stranger() as (b, one),
        Stranger.dial(b.address) as other,
    ):
        pretended = handshake(Role.DIALER, "a", secret=None)
        one.send(*pretended.opening())
        hello = await one.receive()
        one.send(hello)
        other.send(hello)
        assert await one.wait_closed()
        assert await other.wait_closed()
        assert b.counters["refused_malformed"] == 1
        assert b.counters["refused_itself"] == 1
        assert b.listener.events == []


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        (b"GET / HTTP/1.1\r\nHost: b\r\n\r\n", "malformed"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "malformed"),
        (frame(b"hello")[:-1] + b"!", "malformed"),
        (frame(b"hello"), "refused_malformed"),
        (PING, "refused_malformed"),
        (frame(encode_proof(bytes(32))), "refused_malformed"),
        (frame(bytes(4097)), "oversized"),
        (frame(b"\x91" * 4096), "refused_malformed"),
    ],
    ids=["http", "tls", "damaged", "text", "ping", "proof", "oversized", "nested"],
)
async def test_garbage_closes_the_connection(said: bytes, reason: str) -> None:
    async with dialed_by_a_stranger() as (b, stranger):
        stranger.writer.write(said)
        await check_refused(b, stranger, reason)


async def test_a_handshake_that_takes_too_long_is_closed() -> None:
    async with dialed_by_a_stranger(settings_with(handshake_timeout_ms=100)) as (b, stranger):

        async def trickle() -> None:
            with contextlib.suppress(OSError):
                for byte in frame(handshake(Role.DIALER, "a").opening()[0]):
                    stranger.writer.write(bytes([byte]))
                    await asyncio.sleep(0.02)

        async with asyncio.TaskGroup() as group:
            trickling = group.create_task(trickle())
            await check_refused(b, stranger, "timed_out")
            trickling.cancel()


async def test_strangers_do_not_keep_nodes_out(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    async with contextlib.AsyncExitStack() as stack:
        b = await stack.enter_async_context(
            Node("b", {"a": NOWHERE}, settings=settings_with(unauthenticated_connections=4))
        )
        strangers = [await stack.enter_async_context(Stranger.dial(b.address)) for _ in range(20)]
        await b.wait_for_counts(20, "accepted")
        assert b.counters["crowded_out"] == 16
        hung_up = [asyncio.create_task(one.wait_closed()) for one in strangers]
        await until(lambda: sum(one.done() for one in hung_up) == 16)
        for one in hung_up:
            one.cancel()
        a = await stack.enter_async_context(Node("a", {"b": b.address}))
        await a.wait_connected("b")
        assert b.counters["crowded_out"] == 17
        # New connections of strangers cannot displace an authenticated peer.
        for _ in range(20):
            await stack.enter_async_context(Stranger.dial(b.address))
        await b.wait_for_counts(41, "accepted")
        assert a.transport.is_connected("b")
        assert len(b.listener.events) == 1


async def test_a_host_with_many_connections_crowds_out_its_own() -> None:
    async with (
        dialed_by_a_stranger(settings_with(unauthenticated_connections=4)) as (b, honest),
        contextlib.AsyncExitStack() as stack,
    ):
        shake = handshake(Role.DIALER, "a")
        honest.send(*shake.opening())
        (proof,) = shake.receive(await honest.receive())
        for _ in range(40):  # while the honest peer's proof is on its way
            await stack.enter_async_context(Stranger.dial(b.address, host="127.0.0.2"))
        await b.wait_for_counts(41, "accepted")
        honest.send(proof)
        await b.wait_connected("a")
        assert b.counters["crowded_out"] == 37


async def test_the_crowded_out_connection_is_chosen_at_random(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked: list[int] = []

    def choice(ones: list[Any]) -> Any:
        asked.append(len(ones))
        return ones[-1]

    monkeypatch.setattr("ritornello_cluster.network.transport.random.choice", choice)
    async with (
        dialed_by_a_stranger(settings_with(unauthenticated_connections=4)) as (b, honest),
        contextlib.AsyncExitStack() as stack,
    ):
        for count in range(2, 12):
            await stack.enter_async_context(Stranger.dial(b.address))
            await b.wait_for_counts(count, "accepted")
        await honest.shake(handshake(Role.DIALER, "a"))
        await b.wait_connected("a")
    assert asked == [4] * 7


async def test_a_connection_crowded_out_before_it_was_made_is_removed() -> None:
    async with Node(
        "b", {"a": NOWHERE}, settings=settings_with(unauthenticated_connections=1)
    ) as b:
        # Accept two connections in one turn of the loop, as a node with two sockets may do.
        with socket.create_connection(b.address), socket.create_connection(b.address):
            for _ in range(2):
                b.transport._accept(b.transport._sockets[0])  # noqa: SLF001 - as the loop would
            await b.wait_for_counts(1, "crowded_out")
            await asyncio.sleep(0.05)
            assert len(b.transport._connections) == 1  # noqa: SLF001


async def test_a_peer_that_just_authenticated_is_not_crowded_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with (
        dialed_by_a_stranger(settings_with(unauthenticated_connections=1)) as (b, honest),
        contextlib.AsyncExitStack() as stack,
    ):
        connected = b.listener.on_connected

        def crowd(peer: str, incarnation: int) -> None:
            connected(peer, incarnation)
            stack.enter_context(socket.create_connection(b.address))
            b.transport._accept(b.transport._sockets[0])  # noqa: SLF001 - as the loop would

        monkeypatch.setattr(b.listener, "on_connected", crowd)
        await honest.shake(handshake(Role.DIALER, "a"))
        await b.wait_for_counts(2, "accepted")
        assert b.transport.is_connected("a")
        assert b.counters["crowded_out"] == 0


async def test_repeated_errors_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async with Node("b", {"a": NOWHERE}, settings=settings_with(log_interval_ms=60_000)) as b:
        for i in range(1, 21):
            async with Stranger.dial(b.address) as stranger:
                stranger.writer.write(b"payload that is not to be seen" * 9)
                await b.wait_for_counts(i, "oversized")
    lines = [record for record in caplog.records if "oversized" in record.getMessage()]
    assert len(lines) == 1
    assert "payload" not in caplog.text


@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.sampled_from(["stranger", "hello", "peer"]),
    st.lists(st.binary(max_size=5000) | st.binary(max_size=300).map(frame), max_size=4),
)
async def test_arbitrary_bytes_at_any_stage_do_no_harm(stage: str, pieces: list[bytes]) -> None:
    failures: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, what: failures.append(what))
    async with Node("b", {"a": NOWHERE}) as b:
        async with Stranger.dial(b.address) as stranger:
            shake = handshake(Role.DIALER, "a")
            if stage == "hello":
                stranger.send(*shake.opening())
                await stranger.receive()
            elif stage == "peer":
                await stranger.shake(shake)
            stranger.writer.write(b"".join(pieces))
            stranger.writer.write_eof()
            assert await stranger.wait_closed()
        if stage == "peer":
            await b.listener.until(lambda: ("-", "a") in b.listener.events)
            assert b.listener.connections == [("+", "a", 1), ("-", "a")]
        else:
            await b.wait_for_counts(1, "unauthenticated")
            assert b.listener.events == []
        # The node still accepts its peer.
        async with Stranger.dial(b.address) as honest:
            await honest.shake(handshake(Role.DIALER, "a", incarnation=2))
            await b.wait_connected("a")
    assert failures == []
    assert b.counters["internal_errors"] == b.counters["listener_errors"] == 0


async def test_a_connection_without_an_address_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    accept = socket.socket.accept  # macOS gives no address after a reset
    monkeypatch.setattr(socket.socket, "accept", lambda self: (accept(self)[0], None))
    async with Node("b", {"a": NOWHERE}) as b, asyncio.timeout(10):
        reader, writer = await asyncio.open_connection(*b.address)
        assert await reader.read() == b""
        writer.close()
        assert b.counters["accepted"] == 0


def descriptors() -> list[int]:
    return [int(path.name) for path in Path("/dev/fd").iterdir()]


async def test_a_node_accepts_again_after_it_ran_out_of_descriptors() -> None:
    async with Node("b", {"a": NOWHERE}) as b:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        with socket.socket() as one:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(descriptors()), limits[1]))
            taken: list[int] = []
            with contextlib.suppress(OSError):
                while True:
                    taken.append(os.dup(one.fileno()))
            try:
                one.connect(b.address)
                await b.wait_for_counts(2, "accept_failures")
                assert b.counters["accept_failures"] < 5  # the node does not retry in a busy loop
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
                for descriptor in taken:
                    os.close(descriptor)
            await b.wait_for_counts(1, "accepted")


# Addresses


async def test_an_address_in_use_is_reported() -> None:
    async with Node("b", {}) as b:
        with pytest.raises(BindError, match=f"127.0.0.1' port {b.address.port}") as caught:
            await Node("b", {}, bind=b.address).transport.start()
        assert caught.value.errno == errno.EADDRINUSE


async def test_an_unresolvable_name_is_reported() -> None:
    for host in ["no.such.host.invalid", "x" * 70 + ".invalid"]:
        with pytest.raises(BindError, match="cannot listen at"):
            await Node("b", {}, bind=Address(host, 0)).transport.start()


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as one:
            one.bind(("::1", 0))
    except OSError:
        return False
    return True


async def test_a_node_listens_on_all_addresses_of_a_name() -> None:
    async with Node("b", {"a": NOWHERE}, bind=Address("", 0)) as b:
        hosts = ["127.0.0.1"] + ["::1"] * has_ipv6()
        assert len(b.transport.addresses) == len(hosts)
        for host in hosts:
            async with Stranger.dial(Address(host, b.address.port)) as stranger:
                await stranger.shake(handshake(Role.DIALER, "a"))
        assert b.counters["connections"] == len(hosts)


async def test_a_name_is_resolved_again_at_each_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Node("b", {"a": NOWHERE}) as old, Node("b", {"a": NOWHERE}, incarnation=2) as new:
        found: dict[str, list[Address]] = {"node-b": []}
        asked = fake_resolver(monkeypatch, found)
        async with Node("a", {"b": Address("node-b", 1)}) as a:
            await until(lambda: asked["node-b"] >= 2)
            found["node-b"] = [old.address]
            await a.wait_connected("b")
            found["node-b"] = [new.address]
            await old.transport.stop()
            await a.listener.until(lambda: len(a.listener.events) == 3)
            assert a.listener.events == [("+", "b", 1), ("-", "b"), ("+", "b", 2)]


async def test_all_addresses_of_a_name_are_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind((LOOPBACK, 0))
        dead = Address(*closed.getsockname())
        async with (
            Node("c", {"a": NOWHERE}) as wrong,
            Node("b", {"a": NOWHERE}) as b,
        ):
            asked = fake_resolver(
                monkeypatch,
                {"node-b": [Address("::1", dead.port), dead, wrong.address, b.address]},
            )
            async with Node("a", {"b": Address("node-b", 1), "c": NOWHERE}) as a:
                await a.wait_connected("b")
                assert asked["node-b"] == 1
                assert a.counters["refused_unknown_node"] == 1


def hanging_resolver(monkeypatch: pytest.MonkeyPatch) -> tuple[Counter[str], Future[list[Any]]]:
    """Let lookups hang until the future has an answer, and count them."""
    asked, answer = Counter[str](), Future[list[Any]]()

    def getaddrinfo(host: str, *_: object, **__: object) -> list[Any]:
        asked[host] += 1
        return answer.result()

    monkeypatch.setattr("ritornello_cluster.network.resolver.socket.getaddrinfo", getaddrinfo)
    return asked, answer


async def test_a_hanging_resolver_gets_one_lookup_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with (
        Node("b", {"a": NOWHERE}) as b,
        Node("a", {"b": Address("n", 1)}, settings=settings_with(connect_timeout_ms=20)) as a,
    ):
        asked, answer = hanging_resolver(monkeypatch)  # patched before the first lookup
        await a.wait_for_counts(3, "dial_failures")
        assert asked == {"n": 1}
        answer.set_result(
            [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", tuple(b.address))]
        )
        await a.wait_connected("b")


def test_a_hanging_resolver_does_not_delay_the_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    async def live() -> None:
        async with Node("a", {"b": Address("n", 1)}):
            asked, _ = hanging_resolver(monkeypatch)
            await until(lambda: asked["n"])

    asyncio.run(live())  # would hang if the node waited for the resolver


async def test_the_backoff_grows_up_to_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    bounds: list[float] = []

    def uniform(low: float, high: float) -> float:
        assert low == 0
        if high > SETTINGS.backoff_max_ms:  # node b waits for less
            bounds.append(high)
        return 1

    monkeypatch.setattr("ritornello_cluster.network.transport.random.uniform", uniform)
    settings = settings_with(backoff_min_ms=50, backoff_max_ms=2000, steady_after_ms=60_000)
    async with (
        Node("b", {"a": NOWHERE}, security=Security(secret=b"x" * 16)) as b,
        # Connections succeed, but handshakes fail, because node b has another secret.
        Node("a", {"b": b.address}, settings=settings) as a,
    ):
        await until(lambda: len(bounds) >= 8)
    assert bounds[:8] == [50, 100, 200, 400, 800, 1600, 2000, 2000]
    bounds.clear()
    async with (
        Node("b", {"a": NOWHERE}) as b,
        Node("a", {"b": b.address}, settings=settings) as a,
    ):
        for lived_s in [0, 0, 61]:
            await a.wait_connected("b")
            await b.wait_connected("a")
            a.transport._links["b"].opened_s -= lived_s  # noqa: SLF001 - instead of waiting
            async with Stranger.dial(b.address) as stranger:  # replaces it
                await stranger.shake(handshake(Role.DIALER, "a"))
                await a.listener.until(lambda: not a.transport.is_connected("b"))
        await until(lambda: len(bounds) >= 3)
    assert bounds[:3] == [50, 100, 50]


# TLS


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.mark.parametrize("secret", [None, SECRET], ids=["alone", "with a secret"])
async def test_nodes_talk_over_tls(authority: Authority, secret: bytes | None) -> None:
    securities = (authority.security(name, secret=secret) for name in "ab")
    async with a_dials_b(*securities) as (a, b):
        await a.wait_connected("b")
        sent = [b"small", bytes(20_000), bytes(3_000_000), b"last"] * 3
        for payload in sent:
            assert a.transport.send("b", payload)
        await b.wait_for_payloads(len(sent))
        assert b.listener.payloads == sent
        for payload in sent:
            assert b.transport.send("a", payload)
        await a.wait_for_payloads(len(sent))
        assert a.listener.payloads == sent
        await a.transport.stop()
        await b.listener.until(lambda: ("-", "a") in b.listener.events)


async def test_a_certificate_for_the_address_is_accepted(authority: Authority) -> None:
    securities = (authority.security(name, LOOPBACK) for name in "ab")
    async with a_dials_b(*securities) as (a, _):
        await a.wait_connected("b")


async def test_a_certificate_of_another_node_is_refused_by_either_side(
    authority: Authority,
) -> None:
    good, bad = authority.security("b"), authority.security("a", "c", "b")
    async with (
        Node("b", {"a": NOWHERE, "c": NOWHERE}, security=good) as b,
        Node("a", {"b": b.address}, security=bad) as a,
    ):
        await b.wait_for_counts(1, "refused_certificate")
        assert a.listener.events == b.listener.events == []
    good, bad = authority.security("a"), authority.security("b", "c", "a")
    async with a_dials_b(good, bad) as (a, b):
        await a.wait_for_counts(1, "refused_certificate")
        assert a.listener.events == b.listener.events == []


async def test_a_certificate_of_another_authority_is_refused_by_either_side(
    authority: Authority,
) -> None:
    stranger = trustme.CA()
    for other in ("a", "b"):
        issuers = {other: stranger}
        securities = (authority.security(name, ca=issuers.get(name)) for name in "ab")
        async with a_dials_b(*securities) as (a, b):
            judge = b if other == "a" else a
            await judge.wait_for_counts(1, "tls_failures")
            assert a.listener.events == b.listener.events == []


async def test_a_node_with_tls_and_one_without_cannot_connect(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    async with a_dials_b(SECURITY, authority.security("b", secret=SECRET)) as (a, b):
        await b.wait_for_counts(1, "tls_failures")
        await a.wait_for_counts(1, "dial_failures")
        assert a.listener.events == b.listener.events == []
    assert "it does not use TLS, but this node does" in caplog.text
    assert f"cannot reach b at {b.address}: it closed the connection without" in caplog.text
    async with a_dials_b(authority.security("a", secret=SECRET), SECURITY) as (a, b):
        await until(lambda: b.counters["malformed"] >= 1 and a.counters["dial_failures"] >= 1)
        assert a.listener.events == b.listener.events == []
    assert "it uses TLS, but this node does not" in caplog.text
    assert f"cannot reach b at {b.address}: it closed the connection during the TLS" in caplog.text


async def test_a_connection_that_never_starts_tls_is_closed(authority: Authority) -> None:
    quick = settings_with(handshake_timeout_ms=100)
    async with Node("b", {"a": NOWHERE}, security=authority.security("b"), settings=quick) as b:
        async with Stranger.dial(b.address) as stranger:
            assert await stranger.wait_closed()
        assert b.counters["timed_out"] == b.counters["unauthenticated"] == 1


async def test_changed_tls_files_apply_to_the_next_connection(authority: Authority) -> None:
    async with a_dials_b(authority.security("a"), authority.security("b")) as (a, b):
        await a.wait_connected("b")
        # The cluster moves to another authority, which first issues a wrong certificate for node a.
        authority.ca = trustme.CA()
        authority.files("a", "x")
        authority.files("b")
        await asyncio.sleep(0.05)
        assert a.transport.is_connected("b")  # existing connections stay open
        connection = b.transport._links["a"].connection  # noqa: SLF001 - simulates a failure
        assert connection is not None
        assert connection.transport is not None
        connection.transport.abort()
        await b.wait_for_counts(1, "refused_certificate")
        assert not a.transport.is_connected("b")
        authority.files("a")
        await a.wait_connected("b")
        assert a.counters["tls_reloads"] >= 2
        assert b.counters["tls_reloads"] >= 1


async def test_tls_files_are_checked_periodically(authority: Authority) -> None:
    settings = settings_with(tls_check_ms=20)
    async with Node("b", {}, security=authority.security("b"), settings=settings) as b:
        authority.files("b")
        await b.wait_for_counts(1, "tls_reloads")
        (authority.directory / "b.key").write_text("nonsense")
        await b.wait_for_counts(1, "tls_reload_failures")
        authority.files("b")
        await b.wait_for_counts(2, "tls_reloads")


async def test_a_node_does_not_start_with_missing_tls_files(authority: Authority) -> None:
    security = authority.security("b")
    (authority.directory / "b.pem").unlink()
    node = Node("b", {}, security=security)
    with pytest.raises(TlsFilesError, match=r"b\.pem"):
        await node.transport.start()
    await node.transport.stop()


# Resources


async def test_a_stopped_node_leaves_no_descriptors_or_tasks(authority: Authority) -> None:
    # The test would fail if the stop waited for one of these timeouts.
    patient = settings_with(close_timeout_ms=60_000, handshake_timeout_ms=60_000)

    async def life(security: tuple[Security, Security]) -> None:
        async with (
            Node("b", {"a": NOWHERE}, security=security[1], settings=patient) as b,
            Node("a", {"b": b.address}, security=security[0]) as a,
        ):
            await a.wait_connected("b")
            async with Stranger.dial(b.address):
                await b.wait_for_counts(2, "accepted")
                async with asyncio.timeout(WAIT_S / 2):
                    await b.transport.stop()
            await a.wait_for_counts(1, "dial_failures")

    tls = (authority.security("a"), authority.security("b"))
    for security in [(SECURITY, SECURITY), tls]:
        await life(security)  # warm-up, since the first run opens files that stay open
        await asyncio.sleep(0.05)
        before = len(descriptors())
        for _ in range(3):
            await life(security)
        await asyncio.sleep(0.05)
        assert len(descriptors()) == before
        tasks = [one for one in asyncio.all_tasks() if one is not asyncio.current_task()]
        assert tasks == []
    gc.collect()


async def test_stop_does_not_wait_for_a_new_connection() -> None:
    patient = settings_with(close_timeout_ms=60_000, handshake_timeout_ms=60_000)
    async with Node("b", {"a": NOWHERE}, settings=patient) as b:
        with socket.create_connection(b.address) as one:
            b.transport._accept(b.transport._sockets[0])  # noqa: SLF001 - as the loop would
            async with asyncio.timeout(WAIT_S / 2):
                await b.transport.stop()
            one.settimeout(WAIT_S)
            assert one.recv(1) == b""
        assert b.counters["accepted"] == b.counters["unauthenticated"] == 1


async def test_a_stop_right_after_the_start_leaves_no_tasks() -> None:
    for _ in range(20):
        node = Node("b", {"a": NOWHERE, "c": Address("localhost", 1)})
        await node.transport.start()
        await node.transport.stop()
        tasks = [one for one in asyncio.all_tasks() if one is not asyncio.current_task()]
        assert tasks == []


def test_headers_are_small() -> None:
    assert HEADER_BYTES == 8
    assert SETTINGS.hello_bytes == 4096
