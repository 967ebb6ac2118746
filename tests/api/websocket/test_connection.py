"""How connections end, what happens to their sessions, and limits in both directions."""

import asyncio
import contextlib
import socket
import struct
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import ClientSession, WSServerHandshakeError, web

from ritornello_api.node.turns import TURN_S
from ritornello_api.websocket.connection import Connection
from ritornello_api.websocket.frames import FRAME_REQUESTS_MAX, JSON, MSGPACK
from ritornello_api.websocket.send_queue import SendQueue
from ritornello_api.websocket.service import Service
from ritornello_state import Phase, Session
from ritornello_state.operations import SetLimits, SetPolicy
from tests.api.held_back import HeldBack
from tests.api.servers import HTTP, Running, cluster_of_three, server, use_clock
from tests.api.websocket.clients import Client, connect, do
from tests.support.waiting import until

pytestmark = pytest.mark.live


THEME = 7
QUICK = replace(HTTP, request_timeout_ms=800)
MIB = 1 << 20
PINGS = (b"\x89\xe4" + bytes(4) + b"x" * 100) * 1000


def session(node: Running, session_id: str) -> Session | None:
    return node.front.gateway.state.session(int(session_id, 16))


def is_active(node: Running, session_id: str) -> bool:
    found = session(node, session_id)
    return found is not None and found.phase is Phase.ACTIVE


def last_cause(node: Running, session_id: str) -> tuple[str, str]:
    found = session(node, session_id)
    assert found is not None
    return node.front.gateway.cause(found.session_id), found.last_reason


def outbox(node: Running) -> SendQueue:
    """The outbox of the node's only connection."""
    (connection,) = node.front.connections
    assert isinstance(connection, Connection)
    return connection._out  # noqa: SLF001


def nothing_held(node: Running) -> bool:
    return not node.front.consumers.holders


# Beginning


@pytest.mark.parametrize("protocols", [[], ["chat"]])
async def test_without_a_subprotocol_there_is_no_connection(
    node: Running, protocols: list[str]
) -> None:
    async with ClientSession() as client:
        with pytest.raises(WSServerHandshakeError) as refused:
            await client.ws_connect(f"{node.url}/v1/operate", protocols=protocols)
    assert refused.value.status == 400


async def test_a_connection_that_opens_as_the_node_starts_to_drain_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with server(tmp_path, http=replace(HTTP, drain_ms=5000)) as node:
        prepare = web.WebSocketResponse.prepare
        leaving: list[asyncio.Future[Any]] = []

        async def slowly(socket: Any, request: Any) -> Any:
            leaving.append(asyncio.ensure_future(node.leave()))
            await until(lambda: node.front.health.is_draining)
            return await prepare(socket, request)

        monkeypatch.setattr(web.WebSocketResponse, "prepare", slowly)
        async with connect(node) as ws:
            assert (await ws.push("draining"))["within_ms"] == 5000
            assert (await ws.error("new", theme=THEME))["code"] == "draining"
        await leaving[0]


async def test_only_websockets_count_as_websockets(node: Running) -> None:
    async with (
        ClientSession(node.url) as client,
        client.get("/v1/events") as events,
        connect(node),
    ):
        assert events.status == 200
        await until(lambda: len(node.front.connections) == 2)
        async with client.get("/metrics") as response:
            assert "\nritornello_websocket_connections 1.0\n" in await response.text()
    await until(lambda: not node.front.websockets.open)


# Ending


@pytest.mark.parametrize("code", [1000, 1001])
async def test_the_sessions_of_a_client_that_closes_normally_are_stored(
    node: Running, code: int
) -> None:
    async with connect(node) as ws:
        created = await ws.ask("new", theme=THEME)
        await ws.socket.close(code=code)
    await until(lambda: not is_active(node, created["id"]))
    assert last_cause(node, created["id"])[0] == "disconnected"


async def test_a_client_that_closes_with_another_code_can_resume(node: Running) -> None:
    async with connect(node) as ws:
        created = await ws.ask("new", theme=THEME)
        await ws.socket.close(code=4000)
    await until(lambda: not node.front.connections)
    assert is_active(node, created["id"])
    async with connect(node) as ws:
        held = {"id": created["id"], "epoch": 1}
        (resumed,) = (await ws.ask("resume", sessions=[held]))["sessions"]
        assert resumed == {**held, "revision": 1, "lease_ms": 30_000}
        assert (await ws.ask("append", **held, text="x"))["revision"] == 2


async def test_the_sessions_of_a_vanished_client_are_kept_until_their_leases_expire(
    node: Running,
) -> None:
    await do(node, SetPolicy(THEME, (("lease_ms", 1000),)))
    async with connect(node) as ws:
        created = await ws.ask("new", theme=THEME)
        ws.vanish()
        await until(lambda: not node.front.connections)
        await asyncio.sleep(0.2)
        assert is_active(node, created["id"])
        await until(lambda: not is_active(node, created["id"]))
    assert last_cause(node, created["id"])[0] == "stale"


async def test_requests_sent_right_before_the_close_are_done(node: Running) -> None:
    """Requests, the close frame and the end of the stream arrive together."""
    async with connect(node) as ws:
        created = await ws.ask("new", theme=THEME)
    raw = await Raw.connect(node)
    held = {"id": created["id"], "epoch": 1}
    requests = [{"op": "new", "theme": THEME, "key": f"k{n}", "repeat_after": 60} for n in range(9)]
    raw.send(*requests, {"op": "resume", "sessions": [held]})
    raw.writer.write(frame(8, struct.pack(">H", 1000)))
    raw.writer.write_eof()
    raw.writer.close()
    await until(lambda: node.front.gateway.session_id((THEME, b"k8")))
    await until(lambda: not node.front.connections)
    await until(lambda: not is_active(node, created["id"]))


async def test_a_job_that_is_finished_right_before_the_close_is_not_repeated(node: Running) -> None:
    async with connect(node) as ws:
        held = {"id": (await ws.ask("new", theme=THEME, key="job"))["id"], "epoch": 1}
        steps = [ws.request("append", **held, text="x") for _ in range(20)]
        await ws.send([*steps, ws.request("remove", **held)])
    await until(lambda: not node.front.connections)
    await until(lambda: not is_active(node, held["id"]))
    assert not node.front.gateway.session_id((THEME, b"job"))
    await until(lambda: not node.front.consumers.releasing)


async def test_the_end_of_the_stream_without_a_close_frame_stores_nothing(node: Running) -> None:
    raw, created = await Raw.holding_a_session(node)
    raw.writer.close()
    await until(lambda: not node.front.connections)
    await asyncio.sleep(0.1)
    assert is_active(node, created["id"])


async def test_a_client_that_answers_no_pings_is_closed_and_can_resume(tmp_path: Path) -> None:
    async with server(tmp_path, http=replace(HTTP, ping_ms=100)) as node:
        await do(node, SetPolicy(THEME, (("lease_ms", 60_000),)))
        async with connect(node, autoping=False) as ws:
            created = await ws.ask("new", theme=THEME)
            closed = await ws.closed()
            assert closed.code == 3008
        assert is_active(node, created["id"])


async def test_the_connection_of_a_client_without_a_network_ends_too(tmp_path: Path) -> None:
    """The client sends nothing, and receives nothing, not even the close frame."""
    async with server(tmp_path, http=replace(HTTP, ping_ms=100)) as node:
        raw = await Raw.connect(node)
        raw.transport.pause_reading()
        await until(lambda: not node.front.connections)
        raw.transport.abort()


@pytest.mark.parametrize(
    ("what", "code", "reason"),
    [
        ("kind", 1003, "binary frames"),
        ("bytes", 1007, "not valid ritornello.msgpack.v1"),
        ("size", 1009, ""),
        ("nonsense", 1009, "4096 requests"),
        ("heartbeats", 1009, "4096 requests"),
        ("mask", 1002, ""),
    ],
)
async def test_a_client_that_breaks_the_protocol_is_told_and_its_sessions_are_stored(
    tmp_path: Path, what: str, code: int, reason: str
) -> None:
    http = replace(HTTP, websocket_frame_bytes=64 * 1024)
    crowd = FRAME_REQUESTS_MAX + 1
    async with server(tmp_path, http=http) as node:
        raw, created = await Raw.holding_a_session(node)
        match what:
            case "kind":
                raw.writer.write(frame(1, b"{}"))
            case "bytes":
                raw.writer.write(frame(2, b"\xc1"))
            case "size":
                raw.writer.write(frame(2, b"x" * (64 * 1024 + 1)))
            case "nonsense":
                raw.writer.write(frame(2, b"\xdd" + crowd.to_bytes(4) + bytes(crowd)))
            case "heartbeats":
                raw.writer.write(frame(2, msgspec.msgpack.encode([{"op": "heartbeat"}] * crowd)))
            case _:
                raw.writer.write(b"\x8b\x80abcd")  # an unknown opcode
        closed = await raw.closed()
        assert closed[0] == code
        assert reason in closed[1]
        await until(lambda: not is_active(node, created["id"]))
        assert last_cause(node, created["id"])[0] == "failed"
        await until(lambda: not node.front.connections)
        raw.writer.close()


async def test_a_defect_of_the_server_ends_the_connection_but_not_its_sessions(
    node: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect(node) as ws:
        created = await ws.ask("new", theme=THEME)
        monkeypatch.setattr(Service, "handle", None)
        await ws.send(ws.request("heartbeat"))
        assert (await ws.closed()).code == 1011
    assert is_active(node, created["id"])


async def test_a_frame_may_be_as_large_as_hello_says(tmp_path: Path) -> None:
    http = replace(HTTP, websocket_frame_bytes=64 * 1024)
    async with server(tmp_path, http=http) as node, connect(node) as ws:
        request = ws.encode(ws.request("new", theme=THEME)).decode()
        await ws.socket.send_str(request.ljust(ws.hello["frame_bytes"]))
        assert (await ws.answer(1))["created"]


# Resuming at another node


async def test_a_consumer_resumes_at_another_node_with_the_same_epochs(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as (first, second, third):
        async with connect(first) as ws:
            held = [{"id": (await ws.ask("new", theme=THEME))["id"], "epoch": 1} for _ in range(20)]
            ws.vanish()
        async with connect(second) as ws:
            resumed = (await ws.ask("resume", sessions=[*held, {"id": "999", "epoch": 1}]))[
                "sessions"
            ]
            assert [one["id"] for one in resumed[:20]] == [one["id"] for one in held]
            assert all(one["epoch"] == 1 for one in resumed[:20])
            assert resumed[20]["error"]["code"] == "session_not_found"
            assert (await ws.ask("heartbeat"))["held"] == 20
            # The first node has noticed that the client is gone.
            # The node does not store the sessions, as another connection holds them.
            await until(lambda: not first.front.connections)
            assert (await ws.ask("append", **held[0], text="x"))["revision"] == 2
            # Resume the sessions while the old connection is still open, as when a node drains.
            async with connect(third) as other:
                await other.ask("resume", sessions=held)
                await ws.socket.close(code=1000)
                assert (await other.ask("heartbeat"))["held"] == 20
                assert (await other.ask("append", **held[1], text="x"))["revision"] == 2
                removed = await other.ask_all(*(other.request("remove", **one) for one in held))
                assert not any("error" in one for one in removed)
        for node in (first, second, third):
            await until(partial(nothing_held, node))


async def test_resuming_with_a_past_epoch_is_refused(ws: Client) -> None:
    created = await ws.ask("new", theme=THEME)
    await ws.ask("store", id=created["id"], epoch=1, repeat_after=0)
    await ws.ask("acquire", themes=[THEME])
    old, new, none = (
        await ws.ask(
            "resume",
            sessions=[
                {"id": created["id"], "epoch": 1},
                {"id": created["id"], "epoch": 2},
                {"id": "999", "epoch": 1},
            ],
        )
    )["sessions"]
    assert (old["error"]["code"], old["error"]["current_epoch"]) == ("lease_lost", 2)
    assert (new["id"], new["epoch"], new["revision"]) == (created["id"], 2, 3)
    assert none["error"]["code"] == "session_not_found"
    assert (await ws.ask("heartbeat"))["held"] == 1


# After the client is gone


async def test_a_poll_ends_with_its_connection(node: Running) -> None:
    async with connect(node) as ws:
        await ws.send([ws.request("acquire", themes=[THEME], wait=50) for _ in range(3)])
        await ws.ask("credit", themes=[THEME], count=5)
        await until(lambda: len(node.front.waiters) == 4)
        ws.vanish()
    await until(lambda: len(node.front.waiters) == 0)


async def test_a_session_for_a_vanished_client_goes_to_the_next(
    node: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway, asked = node.front.gateway, list[tuple[Any, ...]]()
    acquire = gateway.acquire
    async with connect(node) as gone, connect(node) as ws:
        stored = await ws.ask("new", theme=THEME, repeat_after=60)
        monkeypatch.setattr(gateway, "acquire", lambda *arguments, **_: asked.append(arguments))
        await gone.send(gone.request("take", id=stored["id"]))
        await until(lambda: asked)
        monkeypatch.undo()
        gone.vanish()
        await until(lambda: len(node.front.connections) == 1)
        acquire(*asked[0])  # the request of the first client was in flight
        (found,) = (await ws.ask("acquire", themes=[THEME], wait=5))["sessions"]
        assert found["id"] == stored["id"]
        assert found["attempts"] == 1


# Limits


async def test_at_the_limit_no_requests_are_read_until_some_are_answered(tmp_path: Path) -> None:
    http = replace(HTTP, websocket_requests_in_flight=10)
    async with server(tmp_path, http=http) as node, connect(node) as ws:
        assert ws.hello["requests_in_flight"] == 10
        polls = [ws.request("acquire", themes=[THEME], wait=0.5) for _ in range(25)]
        await ws.send(polls)
        await until(lambda: len(node.front.waiters) == 10)
        await asyncio.sleep(0.1)
        assert len(node.front.waiters) == 10
        for one in polls:
            assert (await ws.answer(one["seq"]))["sessions"] == []
        answers = await ws.ask_all(
            *(ws.request("new", theme=THEME, repeat_after=60) for _ in range(100))
        )
        assert len({one["id"] for one in answers}) == 100


SHORT_LEASE_MS = 400


@pytest.mark.parametrize("more", [0, 1])
@pytest.mark.parametrize("is_one_frame", [True, False])
async def test_a_consumer_at_the_limit_of_requests_keeps_its_sessions(
    tmp_path: Path, more: int, is_one_frame: bool
) -> None:
    """The server reads nothing from the consumer for several leases."""
    async with server(tmp_path, http=replace(HTTP, websocket_requests_in_flight=4)) as node:
        await do(node, SetPolicy(THEME, (("lease_ms", SHORT_LEASE_MS),)))
        async with connect(node) as ws:
            created = await ws.ask("new", theme=THEME)
            polls = [ws.request("acquire", themes=[8], wait=1.5) for _ in range(4 + more)]
            if is_one_frame:
                await ws.send(polls)
            else:
                for one in polls:
                    await ws.send(one)
            for one in polls:
                assert (await ws.answer(one["seq"]))["sessions"] == []
            appended = await ws.ask("append", id=created["id"], epoch=1, text="x")
            assert appended["revision"] == 2
            assert ws.pushes == []


async def test_a_client_that_is_gone_at_the_limit_is_noticed_when_its_requests_end(
    tmp_path: Path,
) -> None:
    async with server(tmp_path, http=replace(HTTP, websocket_requests_in_flight=4)) as node:
        await do(node, SetPolicy(THEME, (("lease_ms", SHORT_LEASE_MS),)))
        raw, created = await Raw.holding_a_session(node)
        raw.transport.pause_reading()  # the connection still works, but the client reads nothing
        for _ in range(9):
            raw.send({"op": "acquire", "themes": [8], "wait": 0.4})
        await until(lambda: len(node.front.waiters) == 4)
        await until(lambda: not node.front.connections)
        assert node.front.websockets.closed == {3008: 1}
        await until(lambda: not is_active(node, created["id"]))
        assert last_cause(node, created["id"])[0] == "stale"
        raw.transport.abort()


async def test_a_late_tcp_acknowledgement_does_not_keep_a_connection_open(node: Running) -> None:
    """Small answers are sent all the time, and the latest is usually not acknowledged yet."""
    await do(node, SetPolicy(THEME, (("lease_ms", SHORT_LEASE_MS),)))
    raw, created = await Raw.holding_a_session(node)
    raw.transport.pause_reading()
    raw_socket: socket.socket = raw.writer.get_extra_info("socket")
    for number in range(400):
        raw.send({"op": "acquire", "themes": [8], "wait": 0.01 * number})

    def is_gone() -> bool:
        raw_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        return not node.front.connections

    await until(is_gone, 3)
    assert node.front.websockets.closed == {3008: 1}
    await until(lambda: not is_active(node, created["id"]))
    raw.transport.abort()


async def test_a_client_that_disconnects_at_the_limit_is_noticed_at_once(tmp_path: Path) -> None:
    async with server(tmp_path, http=replace(HTTP, websocket_requests_in_flight=4)) as node:
        async with connect(node) as ws:
            await ws.send([ws.request("acquire", themes=[8], wait=50) for _ in range(9)])
            await until(lambda: len(node.front.waiters) == 4)
            ws.vanish()
            await until(lambda: not node.front.connections, 5)
        await until(lambda: len(node.front.waiters) == 0)


async def test_requests_for_sessions_resumed_in_the_same_frame_are_done_before_the_close(
    node: Running,
) -> None:
    async with connect(node) as ws:
        created = await ws.ask("new", theme=THEME)
        kept = await ws.ask("new", theme=THEME)
        ws.vanish()
    one, other = ({"id": new["id"], "epoch": 1} for new in (created, kept))
    async with connect(node) as ws:
        await ws.send(
            [
                ws.request("resume", sessions=[one, other]),
                ws.request("append", **one, text="a"),
                ws.request("append", **one, text="b"),
                ws.request("append", **other, text="a"),
                ws.request("append", **other, text="b"),
                ws.request("remove", **one),
            ]
        )
        await ws.socket.close(code=1000)
        await until(lambda: not is_active(node, kept["id"]), 5)
    assert session(node, created["id"]) is None
    found = session(node, kept["id"])
    assert found is not None
    assert (found.data, last_cause(node, kept["id"])[0]) == (b"ab", "disconnected")
    assert nothing_held(node)


async def test_requests_sent_before_another_client_resumes_are_done_first(
    node: Running,
) -> None:
    async with connect(node) as first, connect(node) as second:
        created = await first.ask("new", theme=THEME)
        held = {"id": created["id"], "epoch": 1}
        removing = [first.request("append", **held, text="a") for _ in range(100)]
        removing.append(first.request("remove", **held))
        await first.send(removing)
        (resumed,) = (await second.ask("resume", sessions=[held]))["sessions"]
        last = await first.answer(removing[-1]["seq"])
        assert resumed["error"]["code"] == "session_not_found"
        assert "error" not in last
        assert (first.pushes, second.pushes) == ([], [])


async def test_if_two_clients_resume_at_once_only_one_holds_the_session(node: Running) -> None:
    async with connect(node) as maker, connect(node) as first, connect(node) as second:
        for _ in range(20):
            created = await maker.ask("new", theme=THEME)
            held = [{"id": created["id"], "epoch": 1}]
            answers = await asyncio.gather(
                *(one.ask("resume", sessions=held) for one in (first, second))
            )
            await asyncio.gather(*(one.ask("heartbeat") for one in (first, second)))
            winners = 0
            for one, answer in zip((first, second), answers, strict=True):
                is_told = any(push["id"] == created["id"] for push in one.pushes)
                winners += "error" not in answer["sessions"][0] and not is_told
            assert winners == 1


async def test_a_close_is_noticed_at_the_limit_of_requests(tmp_path: Path) -> None:
    async with server(tmp_path, http=replace(HTTP, websocket_requests_in_flight=4)) as node:
        async with connect(node) as ws:
            created = await ws.ask("new", theme=THEME)
            await ws.send([ws.request("acquire", themes=[8], wait=50) for _ in range(4)])
            await until(lambda: len(node.front.waiters) == 4)
            await ws.socket.close(code=1000)
            await until(lambda: not is_active(node, created["id"]), 5)
        assert last_cause(node, created["id"])[0] == "disconnected"


@pytest.mark.parametrize("protocol", [MSGPACK, JSON])
async def test_a_large_session_has_its_own_frame(tmp_path: Path, protocol: str) -> None:
    async with server(tmp_path) as node, connect(node, protocol) as ws:
        created = await ws.ask("new", theme=THEME)
        chunk = "x" * (MIB - 1000)
        for _ in range(16):
            await ws.ask("append", id=created["id"], epoch=1, text=chunk)
        large, small = await ws.ask_all(
            ws.request("get", id=created["id"]), ws.request("heartbeat")
        )
        assert len(large["session"]["chunks"]) == 16
        assert small["held"] == 1
        answers = await ws.ask_all(*(ws.request("get", id=created["id"]) for _ in range(4)))
        assert all("session" in one for one in answers)


async def test_a_slow_reader_gets_all_answers_and_memory_is_limited(tmp_path: Path) -> None:
    http = replace(QUICK, websocket_send_buffer_bytes=64 * 1024, websocket_frame_bytes=64 * 1024)
    async with server(tmp_path, http=http) as node:
        async with connect(node) as ws:
            created = await ws.ask("new", theme=THEME, repeat_after=60, text="x" * 60_000)
        raw = await Raw.connect(node)
        for seq in range(2000):
            raw.send({"op": "get", "seq": seq, "id": created["id"]})
        for seq in range(2000):
            assert "session" in await raw.answer(seq)
            if seq % 500 == 0:
                await asyncio.sleep(0.3)
        raw.writer.close()


@pytest.mark.parametrize("is_one_frame", [True, False])
async def test_requests_are_read_again_once_the_client_has_read_its_pushes(
    tmp_path: Path, is_one_frame: bool
) -> None:
    """The answer to `get` waits behind pushes.

    The client sends the `get` in the same frame as the `credit`, or in the next frame.
    """
    http = replace(HTTP, websocket_send_buffer_bytes=64 * 1024)
    async with server(tmp_path, http=http) as node:
        async with connect(node) as ws:
            for _ in range(24):
                await ws.ask("new", theme=THEME, repeat_after=0, text="x" * 900_000)
            await ws.ask("new", theme=8, key="k", repeat_after=60)
        raw = await Raw.connect(node)
        credit = {"op": "credit", "seq": 1, "themes": [THEME], "count": 24}
        get = {"op": "get", "seq": 2, "theme": 8, "key": "k"}
        raw.transport.pause_reading()
        if is_one_frame:
            raw.writer.write(frame(2, msgspec.msgpack.encode([credit, get])))
        else:
            raw.send(credit)
        await until(lambda: node.front.websockets.pushed)
        if not is_one_frame:
            raw.send(get)
            await until(lambda: node.front.websockets.frames_in == 27)
        raw.transport.resume_reading()
        async with asyncio.timeout(60):  # one timeout for all reads, as each ping ends a read
            assert (await raw.answer(2))["session"]["key"] == "k"
        raw.writer.close()


async def test_a_slow_reader_keeps_its_sessions(node: Running) -> None:
    """The client reads so slowly that it sees no ping for the duration of several leases."""
    lease_ms = 2000  # longer than the pauses of a busy machine
    await do(node, SetPolicy(THEME, (("lease_ms", lease_ms),)))
    async with connect(node) as ws:
        large = await ws.ask("new", theme=8, repeat_after=60, text="x" * 900_000)
    raw, created = await Raw.holding_a_session(node)
    count = 24
    for seq in range(count):
        raw.send({"op": "get", "seq": 2 + seq, "id": large["id"]})
    left_bytes = count * 900_000
    begin_s = asyncio.get_running_loop().time()
    with contextlib.closing(raw.transport):
        while left_bytes > 0:
            left_bytes -= len(await raw.reader.readexactly(60_000))
            await asyncio.sleep(0.03)
        assert asyncio.get_running_loop().time() - begin_s > 5 * lease_ms / 1000
        assert is_active(node, created["id"])
        assert node.front.websockets.closed == {1000: 1}


@pytest.mark.parametrize("has_credit", [False, True])
async def test_a_client_that_reads_nothing_is_closed_and_its_sessions_are_stored(
    tmp_path: Path,
    has_credit: bool,
) -> None:
    async with server(tmp_path, http=QUICK) as node:
        async with connect(node) as ws:
            ids = [
                (await ws.ask("new", theme=THEME, repeat_after=0, text="x" * 900_000))["id"]
                for _ in range(30)
            ]
        raw, created = await Raw.holding_a_session(node)
        raw.transport.pause_reading()
        if has_credit:
            raw.send({"op": "credit", "themes": [THEME], "count": 100})
        else:
            for seq in range(3000):
                raw.send({"op": "get", "seq": seq, "id": ids[seq % 30]})
        begin_s = asyncio.get_running_loop().time()
        await until(lambda: not is_active(node, created["id"]))
        assert asyncio.get_running_loop().time() - begin_s < 3
        assert last_cause(node, created["id"])[0] == "failed"
        await until(lambda: not node.front.connections)
        await until(lambda: not any(is_active(node, one) for one in ids))
        raw.transport.abort()


async def test_a_flood_of_pings_does_not_fill_the_memory_with_pongs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Megabytes of pongs come before the close frame, and a busy machine reads them slowly.
    monkeypatch.setattr("ritornello_api.websocket.connection._CLOSE_S", 60)
    async with server(tmp_path, http=replace(QUICK, ping_ms=100)) as node:
        raw, created = await Raw.holding_a_session(node)
        out = outbox(node)
        raw.transport.pause_reading()
        kept_bytes = 0
        async with asyncio.timeout(60):
            while is_active(node, created["id"]) and kept_bytes < MIB:
                raw.writer.write(PINGS)
                with contextlib.suppress(TimeoutError):  # the server eventually stops reading
                    async with asyncio.timeout(0.1):
                        await raw.writer.drain()
                kept_bytes = max(kept_bytes, out._transport.get_write_buffer_size())  # noqa: SLF001
        assert kept_bytes < MIB
        assert last_cause(node, created["id"])[0] == "failed"
        raw.transport.resume_reading()
        assert await raw.closed() == (1008, "the client does not read")
        raw.transport.abort()
        await until(lambda: not node.front.connections)


@pytest.mark.parametrize("flood", ["pings", "empty lists"])
async def test_a_flood_of_empty_frames_does_not_block_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flood: str
) -> None:
    one = frame(9, b"") if flood == "pings" else frame(2, b"\x90")
    taken = most = 0
    receive = web.WebSocketResponse.receive

    async def counted(socket: web.WebSocketResponse) -> Any:
        nonlocal taken
        taken += 1
        return await receive(socket)

    async def measure() -> None:
        """Find the largest number of frames that the server reads in one turn of the loop."""
        nonlocal most
        while True:
            before = taken
            await asyncio.sleep(0)
            most = max(most, taken - before)

    monkeypatch.setattr(web.WebSocketResponse, "receive", counted)
    async with server(tmp_path) as node:
        use_clock(node, lambda: taken * TURN_S / 250)
        raw = await Raw.connect(node)
        measuring = asyncio.ensure_future(measure())
        for _ in range(20):
            raw.writer.write(one * 1000)
            await raw.writer.drain()
        await until(lambda: taken > 20_000)
        measuring.cancel()
        assert most <= 600
        raw.transport.abort()


async def test_the_last_ping_is_answered_after_nothing_was_read_for_a_while(node: Running) -> None:
    raw = await Raw.connect(node)
    out = outbox(node)
    raw.transport.pause_reading()
    async with asyncio.timeout(60):
        while not out.is_blocked:
            raw.writer.write(PINGS)
            await raw.writer.drain()
    raw.writer.write(frame(9, b"last"))
    raw.send({"op": "heartbeat", "seq": 1})
    await until(lambda: node.front.websockets.frames_in)
    assert out.is_blocked
    raw.transport.resume_reading()
    opcode, payload = 0, b""
    while payload != b"last":
        opcode, payload = await raw._frame()  # noqa: SLF001
        assert opcode in {2, 9, 10}
    assert opcode == 10
    assert (await raw.answer(1))["held"] == 0
    raw.transport.abort()


async def test_a_limit_of_the_cluster_is_reported_as_retryable(node: Running, ws: Client) -> None:
    await do(node, SetLimits((("state_bytes", 2 * MIB),)))
    error: dict[str, Any] = {}
    while not error:
        answer = await ws.ask("new", theme=THEME, text="x" * 100_000)
        error = answer.get("error", {})
    assert (error["code"], error["limit"], error["retryable"]) == (
        "limit_exceeded",
        "state_bytes",
        True,
    )


# A client that sends raw frames


def frame(opcode: int, payload: bytes) -> bytes:
    """A frame with a mask of zeros."""
    size = len(payload)
    if size < 126:
        head = bytes((128 | opcode, 128 | size))
    elif size < 65_536:
        head = bytes((128 | opcode, 254)) + size.to_bytes(2, "big")
    else:
        head = bytes((128 | opcode, 255)) + size.to_bytes(8, "big")
    return head + bytes(4) + payload


class Raw:
    """A connection that sends and reads raw frames."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.answers: dict[int, Any] = {}

    @property
    def transport(self) -> Any:
        return self.writer.transport

    @classmethod
    async def connect(cls, node: Running) -> Raw:
        reader, writer = await asyncio.open_connection("127.0.0.1", node.port, limit=MIB)
        raw_socket: socket.socket = writer.get_extra_info("socket")
        raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
        writer.write(
            f"GET /v1/operate HTTP/1.1\r\nHost: {node.host}\r\nUpgrade: websocket\r\n"
            "Connection: Upgrade\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
            f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: {MSGPACK}\r\n\r\n".encode()
        )
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")
        return cls(reader, writer)

    @classmethod
    async def holding_a_session(cls, node: Running) -> tuple[Raw, dict[str, Any]]:
        """Connect, and create a session with the `seq` 1."""
        raw = await cls.connect(node)
        raw.send({"op": "new", "seq": 1, "theme": THEME})
        return raw, await raw.answer(1)

    def send(self, *requests: dict[str, Any]) -> None:
        for one in requests:
            self.writer.write(frame(2, msgspec.msgpack.encode(one)))

    async def _frame(self) -> tuple[int, bytes]:
        async with asyncio.timeout(60):
            head = await self.reader.readexactly(2)
            size = head[1]
            if size == 126:
                size = int.from_bytes(await self.reader.readexactly(2), "big")
            elif size == 127:
                size = int.from_bytes(await self.reader.readexactly(8), "big")
            return head[0] & 15, await self.reader.readexactly(size)

    async def answer(self, seq: int) -> Any:
        while seq not in self.answers:
            opcode, payload = await self._frame()
            if opcode == 9:
                self.writer.write(frame(10, payload))
            elif opcode == 2:
                found = msgspec.msgpack.decode(payload)
                for one in found if isinstance(found, list) else [found]:
                    if "seq" in one:
                        self.answers[one["seq"]] = one
        return self.answers.pop(seq)

    async def closed(self) -> tuple[int, str]:
        """Wait for the server's close frame, and return its code and reason."""
        while True:
            opcode, payload = await self._frame()
            if opcode == 8:
                return int.from_bytes(payload[:2], "big"), payload[2:].decode()


async def test_a_client_that_vanishes_while_it_touches_a_session_keeps_it(node: Running) -> None:
    async with connect(node) as ws:
        created = await ws.ask("new", theme=THEME)
        touching = HeldBack(node.front.gateway, "submit")
        await ws.send(ws.request("touch", id=created["id"], epoch=1))
        await touching.caught()
        ws.vanish()
    await until(lambda: not node.front.connections)
    touching.release()
    async with connect(node) as ws:
        await ws.ask("heartbeat")  # answered only after the `touch` and its effects are applied
        assert is_active(node, created["id"])


async def test_a_late_answer_does_not_take_a_session_from_a_client_that_repeated_the_request(
    node: Running,
) -> None:
    request = {"theme": THEME, "idempotency_key": "k"}
    async with connect(node) as ws:
        held = HeldBack(node.front.gateway, "submit")
        await ws.send(ws.request("new", **request))
        await held.caught()
        await ws.socket.close(code=4000)
    await until(lambda: not node.front.connections)
    async with connect(node) as ws:
        created = await ws.ask("new", **request)
        (first_request,) = held.calls
        first_request()
        assert (await ws.ask("heartbeat"))["held"] == 1
        await asyncio.sleep(0.1)
        assert (await ws.ask("heartbeat"))["held"] == 1
        assert (await ws.ask("append", id=created["id"], epoch=1, text="x"))["revision"] == 2
