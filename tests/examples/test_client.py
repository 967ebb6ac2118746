"""Tests the client of the webhooks example with a scripted server."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from examples.webhooks.client import SUBPROTOCOL, Client

pytestmark = pytest.mark.live


class Scripted:
    """A server for one client. The test reads its requests, and sends pushes to the client."""

    def __init__(self) -> None:
        self._requests: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._socket = web.WebSocketResponse()
        self.drops = 0  # number of requests to answer by closing the connection

    async def serve(self, request: web.Request) -> web.WebSocketResponse:
        self._socket = socket = web.WebSocketResponse(protocols=(SUBPROTOCOL,))
        await socket.prepare(request)
        async for message in socket:
            content = message.json()
            seq = content.pop("seq")
            self._requests.put_nowait(content)
            if self.drops:
                self.drops -= 1
                await socket.close()
            else:
                await socket.send_json({"seq": seq})
        return socket

    async def next_request(self) -> dict[str, Any]:
        async with asyncio.timeout(60):
            return await self._requests.get()

    async def push(self, **push: Any) -> None:
        await self._socket.send_json(push)


@contextlib.asynccontextmanager
async def working(scripted: Scripted, client_of: Callable[[str], Client]) -> AsyncIterator[Client]:
    """Run a client of the scripted server."""
    app = web.Application()
    app.router.add_get("/v1/operate", scripted.serve)
    async with TestServer(app) as server, asyncio.timeout(60):
        client = client_of(str(server.make_url("")).rstrip("/"))
        running = asyncio.ensure_future(client.run())
        try:
            yield client
        finally:
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running


CREDIT = {"op": "credit", "themes": [7]}


async def test_a_worker_that_lost_its_session_gets_another_one() -> None:
    scripted = Scripted()
    begun: asyncio.Queue[int] = asyncio.Queue()
    ended: asyncio.Queue[int] = asyncio.Queue()

    async def work(session: dict[str, Any]) -> None:
        begun.put_nowait(session["epoch"])
        try:
            await asyncio.Event().wait()
        finally:
            ended.put_nowait(session["epoch"])

    async with working(scripted, lambda url: Client([url], [7], 2, work)):
        assert await scripted.next_request() == {**CREDIT, "count": 2}
        await scripted.push(push="session", session={"id": "a", "epoch": 1})
        assert await begun.get() == 1
        await scripted.push(push="lease_lost", id="a", epoch=1, cause="stale")
        assert await ended.get() == 1
        assert await scripted.next_request() == {**CREDIT, "count": 1}
        # A push of the same session with a higher epoch also ends the old work.
        await scripted.push(push="session", session={"id": "a", "epoch": 2})
        assert await begun.get() == 2
        await scripted.push(push="session", session={"id": "a", "epoch": 3})
        assert await begun.get() == 3
        assert await ended.get() == 2
        assert await scripted.next_request() == {**CREDIT, "count": 1}
        # A `lease_lost` for an old epoch has no effect.
        await scripted.push(push="lease_lost", id="a", epoch=2, cause="stale")
        await scripted.push(push="session", session={"id": "b", "epoch": 9})
        assert await begun.get() == 9
        assert ended.empty()


async def test_the_client_reconnects_if_a_connection_closes_before_the_first_answer() -> None:
    scripted = Scripted()
    scripted.drops = 3
    begun: asyncio.Queue[int] = asyncio.Queue()

    async def work(session: dict[str, Any]) -> None:
        begun.put_nowait(session["epoch"])

    async with working(scripted, lambda url: Client([url], [7], 2, work)):
        for _ in range(4):
            assert await scripted.next_request() == {**CREDIT, "count": 2}
        await scripted.push(push="session", session={"id": "a", "epoch": 1})
        assert await begun.get() == 1
        assert await scripted.next_request() == {**CREDIT, "count": 1}


async def test_after_a_reconnect_sessions_are_resumed_and_lost_requests_repeated() -> None:
    scripted = Scripted()
    begun: asyncio.Queue[int] = asyncio.Queue()
    go = asyncio.Event()

    async def work(session: dict[str, Any]) -> None:
        begun.put_nowait(session["epoch"])
        await go.wait()
        await client.ask("remove", id=session["id"], epoch=session["epoch"])

    async with working(scripted, lambda url: Client([url], [7], 2, work)) as client:
        assert await scripted.next_request() == {**CREDIT, "count": 2}
        await scripted.push(push="session", session={"id": "a", "epoch": 1})
        assert await begun.get() == 1
        scripted.drops = 1
        go.set()
        removing = {"op": "remove", "id": "a", "epoch": 1}
        assert await scripted.next_request() == removing
        assert await scripted.next_request() == {
            "op": "resume",
            "sessions": [{"id": "a", "epoch": 1}],
        }
        found = [await scripted.next_request() for _ in range(3)]
        assert removing in found
        assert sum(one.get("count", 0) for one in found) == 2
