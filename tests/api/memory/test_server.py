"""The server in memory: its answers, and its movable clock."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest

from ritornello_api.memory.server import MemoryServer
from tests.api.http.client import Client as Caller
from tests.api.http.client import client
from tests.api.in_memory import in_memory
from tests.api.websocket.clients import Client, connect
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
async def node() -> AsyncIterator[MemoryServer]:
    async with in_memory() as found:
        yield found


@pytest.fixture
async def caller(node: Any) -> AsyncIterator[Caller]:
    async with client(node) as found:
        yield found


@pytest.fixture
async def consumer(node: MemoryServer) -> AsyncIterator[Client]:
    async with connect(node) as found:
        assert found.pushes == []  # none comes before `hello`
        yield found


async def test_a_session_over_http(caller: Caller) -> None:
    created = await caller.post(
        "/v1/themes/7/sessions", json={"hold": True, "text": "ship it", "key": "order"}
    )
    assert created.status == 201, created
    path, epoch = f"/v1/sessions/{created.json['id']}", created.json["epoch"]
    assert (
        await caller.post(f"{path}/append", json={"text": "; packed"}, epoch=epoch)
    ).status == 200
    assert (await caller.get(path)).json["revision"] == 2
    listed = (await caller.get("/v1/themes/7/sessions")).json["sessions"]
    assert [one["id"] for one in listed] == [created.json["id"]]
    assert (await caller.delete(path, epoch=epoch)).status in {200, 204}
    assert (await caller.get(path)).status == 404


@pytest.mark.parametrize(
    "path", ["/livez", "/readyz", "/metrics", "/openapi.json", "/v1/cluster", "/v1/themes"]
)
async def test_routes_that_read_the_node_are_answered(caller: Caller, path: str) -> None:
    assert (await caller.get(path)).status == 200


async def test_snapshots_are_not_implemented(caller: Caller, node: MemoryServer) -> None:
    paths = (await caller.get("/openapi.json")).json["paths"]
    (path,) = (one for one in paths if one.endswith("/snapshot"))
    method = "GET" if "get" in paths[path] else "POST"
    async with aiohttp.request(method, node.url + path) as answer:  # 501 is not in the document
        assert (answer.status, (await answer.json())["code"]) == (501, "not_implemented")


async def test_a_long_poll_is_answered_when_the_clock_is_moved(
    node: MemoryServer, caller: Caller, consumer: Client
) -> None:
    await consumer.ask("new", theme=7, text="later", repeat_after=3600)
    asking = caller.post("/v1/acquire", json={"themes": [7], "wait": 30})
    poll = asyncio.ensure_future(asyncio.wait_for(asking, 9))
    assert (await consumer.ask("new", theme=8, repeat_after=9))["created"]  # the poll has begun
    await node.advance(3599)
    assert not poll.done()
    await node.advance(1)
    answer = await poll
    assert answer.status == 200
    assert len(answer.json["sessions"]) == 1


async def test_a_connected_consumer_keeps_its_sessions(
    node: MemoryServer, consumer: Client
) -> None:
    held = await consumer.ask("new", theme=7)
    await node.advance(100 * 24 * 3600)
    found = await consumer.ask("touch", id=held["id"], epoch=held["epoch"])
    assert "error" not in found
    assert (await consumer.ask("heartbeat"))["held"] == 1


async def test_without_heartbeats_a_consumer_loses_its_session_and_is_told(
    node: MemoryServer, consumer: Client
) -> None:
    held = await consumer.ask("new", theme=7)
    await node.advance(29, heartbeats=False)
    assert "error" not in await consumer.ask("touch", id=held["id"], epoch=held["epoch"])
    await node.advance(31, heartbeats=False)
    assert await consumer.push("lease_lost") == {
        "push": "lease_lost",
        "id": held["id"],
        "epoch": held["epoch"],
        "cause": "stale",
    }
    assert consumer.pushes == []
    found = await consumer.ask("touch", id=held["id"], epoch=held["epoch"])
    assert found["error"]["code"] == "lease_lost"


async def test_heartbeats_do_not_replace_progress(
    node: MemoryServer, caller: Caller, consumer: Client
) -> None:
    assert (await caller.patch("/v1/themes/7/policy", json={"progress_ms": 60_000})).status == 200
    await consumer.ask("new", theme=7)
    await node.advance(61)
    assert (await consumer.push("lease_lost"))["cause"] == "stale"
    assert consumer.pushes == []


async def test_a_holder_over_http_needs_its_own_heartbeats(
    node: MemoryServer, caller: Caller, consumer: Client
) -> None:
    held = (await caller.post("/v1/themes/7/sessions", json={"hold": True, "text": "held"})).json
    await node.advance(31)
    found = await consumer.ask("get", id=held["id"])
    assert found["session"]["phase"] == "ready"
    assert found["session"]["history"][-1]["cause"] == "stale"


async def test_the_clock_runs_unless_it_is_frozen(node: MemoryServer) -> None:
    begin_ms = node.now_ms
    await asyncio.sleep(0.01)
    assert node.now_ms == begin_ms
    node.go_on()
    await until(lambda: node.now_ms != begin_ms)
