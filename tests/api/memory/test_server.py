"""The server in memory: its answers, and its movable clock."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest

from ritornello_api.memory.server import MemoryServer

pytestmark = pytest.mark.live


@pytest.fixture
async def server() -> AsyncIterator[MemoryServer]:
    found = MemoryServer()
    await found.start()
    found.freeze()
    yield found
    await found.stop()


@pytest.fixture
async def http(server: MemoryServer) -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(server.url) as found:
        yield found


class Consumer:
    """A WebSocket client that uses JSON."""

    def __init__(self, ws: "aiohttp.ClientWebSocketResponse[bool]") -> None:
        self.ws = ws
        self.pushes: list[dict[str, Any]] = []

    async def next(self) -> dict[str, Any]:
        found: dict[str, Any] = await self.ws.receive_json(timeout=60)
        return found

    async def ask(self, op: str, **fields: Any) -> dict[str, Any]:
        await self.ws.send_json({"op": op, "seq": 1, **fields})
        while "push" in (found := await self.next()):
            self.pushes.append(found)
        return found

    async def push(self) -> dict[str, Any]:
        return self.pushes.pop(0) if self.pushes else await self.next()


@pytest.fixture
async def consumer(http: aiohttp.ClientSession) -> AsyncIterator[Consumer]:
    async with http.ws_connect("/v1/operate", protocols=("ritornello.json.v1",)) as ws:
        found = Consumer(ws)
        assert (await found.push())["push"] == "hello"
        yield found


async def test_a_session_over_http(http: aiohttp.ClientSession) -> None:
    async with http.post(
        "/v1/themes/7/sessions", json={"text": "ship it", "key": "order"}
    ) as answer:
        assert answer.status == 201, await answer.text()
        created = await answer.json()
    path = f"/v1/sessions/{created['id']}"
    epoch = {"Ritornello-Epoch": str(created["epoch"])}
    async with http.post(f"{path}/append", json={"text": "; packed"}, headers=epoch) as answer:
        assert answer.status == 200, await answer.text()
    async with http.get(path) as answer:
        assert (await answer.json())["revision"] == 2
    async with http.get("/v1/themes/7/sessions") as answer:
        assert [one["id"] for one in (await answer.json())["sessions"]] == [created["id"]]
    async with http.delete(path, headers=epoch) as answer:
        assert answer.status in {200, 204}
    async with http.get(path) as answer:
        assert answer.status == 404


@pytest.mark.parametrize(
    "path", ["/livez", "/readyz", "/metrics", "/openapi.json", "/v1/cluster", "/v1/themes"]
)
async def test_routes_that_read_the_node_are_answered(
    http: aiohttp.ClientSession, path: str
) -> None:
    async with http.get(path) as answer:
        assert answer.status == 200, await answer.text()


async def test_snapshots_are_not_implemented(http: aiohttp.ClientSession) -> None:
    async with http.get("/openapi.json") as answer:
        paths = (await answer.json())["paths"]
    (path,) = (one for one in paths if one.endswith("/snapshot"))
    async with http.request("GET" if "get" in paths[path] else "POST", path) as answer:
        assert answer.status == 501
        assert (await answer.json())["code"] == "not_implemented"


async def test_a_long_poll_is_answered_when_the_clock_is_moved(
    server: MemoryServer, http: aiohttp.ClientSession, consumer: Consumer
) -> None:
    await consumer.ask("new", theme=7, text="later", repeat_after=3600)
    poll = asyncio.ensure_future(
        http.post("/v1/acquire", json={"themes": [7], "wait": 30}, timeout=aiohttp.ClientTimeout(9))
    )
    assert (await consumer.ask("new", theme=8, repeat_after=9))["created"]  # the poll has begun
    await server.advance(3599)
    assert not poll.done()
    await server.advance(1)
    answer = await poll
    assert answer.status == 200
    assert len((await answer.json())["sessions"]) == 1


async def test_a_connected_consumer_keeps_its_sessions(
    server: MemoryServer, consumer: Consumer
) -> None:
    held = await consumer.ask("new", theme=7)
    await server.advance(100 * 24 * 3600)
    found = await consumer.ask("touch", id=held["id"], epoch=held["epoch"])
    assert "error" not in found
    assert (await consumer.ask("heartbeat"))["held"] == 1


async def test_without_heartbeats_a_consumer_loses_its_session_and_is_told(
    server: MemoryServer, consumer: Consumer
) -> None:
    held = await consumer.ask("new", theme=7)
    await server.advance(29, heartbeats=False)
    assert "error" not in await consumer.ask("touch", id=held["id"], epoch=held["epoch"])
    await server.advance(31, heartbeats=False)
    assert await consumer.push() == {
        "push": "lease_lost",
        "id": held["id"],
        "epoch": held["epoch"],
        "cause": "stale",
    }
    found = await consumer.ask("touch", id=held["id"], epoch=held["epoch"])
    assert found["error"]["code"] == "lease_lost"


async def test_heartbeats_do_not_replace_progress(
    server: MemoryServer, http: aiohttp.ClientSession, consumer: Consumer
) -> None:
    async with http.patch("/v1/themes/7/policy", json={"progress_ms": 60_000}) as answer:
        assert answer.status == 200, await answer.text()
    await consumer.ask("new", theme=7)
    await server.advance(61)
    assert (await consumer.push())["cause"] == "stale"


async def test_a_holder_over_http_needs_its_own_heartbeats(
    server: MemoryServer, http: aiohttp.ClientSession, consumer: Consumer
) -> None:
    async with http.post("/v1/themes/7/sessions", json={"text": "held"}) as answer:
        held = await answer.json()
    await server.advance(31)
    found = await consumer.ask("get", id=held["id"])
    assert found["session"]["phase"] == "stored"
    assert found["session"]["history"][-1]["cause"] == "stale"


async def test_the_clock_runs_unless_it_is_frozen(server: MemoryServer) -> None:
    begin_ms = server.now_ms
    await asyncio.sleep(0.01)
    assert server.now_ms == begin_ms
    server.go_on()
    async with asyncio.timeout(60):
        while server.now_ms == begin_ms:  # noqa: ASYNC110 - waits for the clock itself
            await asyncio.sleep(0.001)
