"""A client ends cleanly, even if a node is slow to end a connection with TLS."""

import asyncio
import gc
import ssl

import pytest
import trustme
from aiohttp import WSMsgType, web
from aiohttp.test_utils import TestServer as Server

from ritornello import Client
from ritornello.errors import DeadlineExceeded


async def test_closing_leaves_no_connection_open(caplog: pytest.LogCaptureFixture) -> None:
    connected, may_end = asyncio.Event(), asyncio.Event()

    async def operate(request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(autoclose=False, protocols=["ritornello.msgpack.v1"])
        await socket.prepare(request)
        connected.set()
        while (await socket.receive()).type is WSMsgType.BINARY:
            pass
        await socket.send_frame(b"\x03\xe8", WSMsgType.CLOSE)
        request.transport.pause_reading()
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
            with pytest.raises(DeadlineExceeded):
                await client.new(1, timeout=0.1)
            await connected.wait()
        gc.collect()  # warns of open connections
    finally:
        may_end.set()
        await server.close()
    assert [one.message for one in caplog.records if one.levelname == "ERROR"] == []
