"""A client ends cleanly, even if a node is slow to end a connection with TLS."""

import asyncio
import gc
import ssl
from contextlib import suppress

import pytest
import trustme
from aiohttp import WSMsgType, web
from aiohttp.test_utils import TestServer as Server

from ritornello import Client

pytestmark = pytest.mark.live


async def test_closing_leaves_no_connection_open(caplog: pytest.LogCaptureFixture) -> None:
    connected, may_end = asyncio.Event(), asyncio.Event()

    async def operate(request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(autoclose=False, protocols=["ritornello.msgpack.v1"])
        await socket.prepare(request)
        transport = request.transport
        while (message := await socket.receive()).type is WSMsgType.BINARY:
            connected.set()
        if message.type is WSMsgType.CLOSE:
            with suppress(ConnectionError):  # on a busy machine, the client may not wait
                transport.pause_reading()
                await socket.send_frame(b"\x03\xe8", WSMsgType.CLOSE)
            await may_end.wait()
        return socket

    authority = trustme.CA()
    serving, trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    authority.issue_cert("127.0.0.1").configure_cert(serving)
    authority.configure_trust(trusting)
    app = web.Application()
    app.router.add_get("/v1/operate", operate)
    server = Server(app)
    await server.start_server(ssl=serving)
    try:
        async with Client(str(server.make_url("")), tls=trusting) as client:
            creating = asyncio.ensure_future(client.new(1))
            await connected.wait()
            creating.cancel()
            await asyncio.wait([creating])
        gc.collect()  # warns of open connections
    finally:
        may_end.set()
        await server.close()
    logged = [one for one in caplog.records if one.name != "aiohttp.server"]
    assert [one.message for one in logged if one.levelname == "ERROR"] == []
