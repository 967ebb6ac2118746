"""When clients leave a node, how fast they reconnect, and how they close."""

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

import pytest
from aiohttp import web

import ritornello.sync
from ritornello import Client, Options
from ritornello.errors import ClientClosed, DeadlineExceeded
from ritornello.testing import LocalServer
from ritornello.transport import frames
from ritornello.transport.connection import Connection
from tests.sdk.faults.deaf import DeafProxy, deaf_proxy
from tests.support.waiting import until
from tests.support.web_servers import web_server

pytestmark = pytest.mark.live


def connection_count(client: Client) -> int:
    """The number of connections so far."""
    main = client._core._main
    assert main is not None
    return main.consumer._connections


def try_first(client: Client, url: str) -> None:
    main = client._core._main
    assert main is not None
    main._nodes.favour(url)


async def overfill_buffers(client: Client, theme: int) -> None:
    """Create sessions with more data than all buffers on the way to a node can hold."""
    made = (client.new(theme, bytes(500_000), after=3600, timeout=30) for _ in range(24))
    assert all(one.created for one in await asyncio.gather(*made))


@pytest.fixture
async def proxy(local: LocalServer) -> AsyncIterator[DeafProxy]:
    port = urlsplit(local.url).port
    assert port is not None
    async with deaf_proxy(port) as found:
        yield found


@pytest.fixture
async def closing_url() -> AsyncIterator[str]:
    """A node that accepts connections, and closes each of them at once."""

    async def operate(request: web.Request) -> web.WebSocketResponse:
        ws = web.WebSocketResponse(protocols=(frames.SUBPROTOCOL,))
        await ws.prepare(request)
        await ws.close(code=1013)
        return ws

    async with web_server(web.get("/v1/operate", operate)) as port:
        yield f"http://127.0.0.1:{port}"


async def test_a_node_that_closes_each_connection_is_not_flooded(closing_url: str) -> None:
    async with Client(closing_url, options=Options(close_s=0.1)) as client:
        with pytest.raises(DeadlineExceeded):
            await client.get((7, "x"), timeout=2)
        # The backoff is up to 0.05 s, 0.1 s and so on.
        # Without a backoff, there would be over a thousand connections.
        assert 2 <= connection_count(client) < 60


async def test_pings_from_a_dead_node_end_in_an_ordinary_disconnection(caplog) -> None:
    async def operate(request: web.Request) -> web.WebSocketResponse:
        ws = web.WebSocketResponse(protocols=(frames.SUBPROTOCOL,))
        await ws.prepare(request)
        await ws.receive()
        request.transport.write(b"\x89\x00" * 10_000)  # pings, as a stopped client finds them
        request.transport.abort()
        return ws

    async with (
        web_server(web.get("/v1/operate", operate)) as port,
        Client(f"127.0.0.1:{port}", options=Options(close_s=0.1)) as client,
    ):
        reading = asyncio.create_task(client.get((7, "x"), timeout=600))
        await until(lambda: client._core._main and connection_count(client) > 3)
        reading.cancel()
    assert "internal error" not in caplog.text


async def test_a_client_leaves_a_node_that_does_not_renew_leases(
    local: LocalServer, client: Client
) -> None:
    theme = 121
    await client.set_policy(theme, lease_ms=10_000)
    async with client.new(theme) as session:
        await asyncio.sleep(1)
        with local.faults.withhold(of="heartbeat") as withheld:
            await until(lambda: connection_count(client) != 1)
            assert withheld.happened == 1
        assert session.lease_remaining > 0
        await session.append(b"x")
        await session.remove()


async def test_a_client_leaves_a_node_that_stops_reading(
    local: LocalServer, proxy: DeafProxy
) -> None:
    options = Options(prefer="any", silence_s=1.5, close_s=0.5, backoff_max_s=0.2)
    async with Client([proxy.url, local.url], options=options) as client:
        try_first(client, proxy.url)
        await client.new(122, after=3600)
        proxy.deafen(sends_pongs=False)
        await overfill_buffers(client, 122)
        assert connection_count(client) >= 2
        proxy.hear()
        await until(lambda: proxy.closed_count)


async def test_a_client_leaves_a_node_that_stops_reading_but_still_sends(
    local: LocalServer, proxy: DeafProxy
) -> None:
    theme = 123
    options = Options(prefer="any", close_s=0.5)
    async with Client([proxy.url, local.url], options=options) as client:
        try_first(client, proxy.url)
        await client.set_policy(theme, lease_ms=10_000)
        async with client.new(theme) as session:
            proxy.deafen(sends_pongs=True)
            await overfill_buffers(client, 122)
            assert connection_count(client) >= 2
            await session.remove()


async def test_a_client_closes_in_time_while_its_node_reads_nothing(
    local: LocalServer, proxy: DeafProxy
) -> None:
    client = Client([proxy.url, local.url], options=Options(prefer="any", close_s=0.5))
    async with client:
        try_first(client, proxy.url)
        await client.new(122, after=3600)
        proxy.deafen(sends_pongs=True)
        making = asyncio.ensure_future(overfill_buffers(client, 122))
        await asyncio.sleep(0.5)
        async with asyncio.timeout(60):
            await client.close()
    with pytest.raises(ClientClosed):
        await making
    proxy.hear()
    await until(lambda: proxy.closed_count)


@pytest.mark.parametrize("turns", range(7))
def test_a_client_closes_while_its_token_arrives(local: LocalServer, turns: int) -> None:
    is_asked, is_given = threading.Event(), threading.Event()

    def token() -> str:
        is_asked.set()
        is_given.wait()
        return "t"

    async def close(link: Connection) -> None:
        """Close the connection `turns` iterations of the loop after the token's arrival."""
        is_given.set()
        time.sleep(0.05)  # noqa: ASYNC251 - the token arrives while the loop is blocked
        for _ in range(turns):
            await asyncio.sleep(0)
        await link.close(0)

    with ritornello.sync.Client(local.url, token=token, options=Options(close_s=0.1)) as client:
        with pytest.raises(DeadlineExceeded):
            client.get((7, "x"), timeout=0.01)
        assert is_asked.wait(60)
        main = client._core._main
        assert main is not None
        client._core.run(lambda: close(main)).result(60)


async def test_a_client_closes_even_if_its_token_function_swallows_the_cancellation(
    local: LocalServer,
) -> None:
    is_asked = threading.Event()

    async def credentials() -> dict[str, str]:
        is_asked.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(60)
        return {}

    async with local.client(Options(close_s=0.1)) as client:
        main = client._core._main
        assert main is not None
        client._core._rest.credentials = credentials
        with pytest.raises(DeadlineExceeded):
            await client.get((7, "x"), timeout=0.01)
        assert await asyncio.to_thread(is_asked.wait, 20)
        async with asyncio.timeout(60):
            await client.close()
        assert not main.consumer.is_connected
