"""Fails if aiohttp loses a private member that the server or the client uses."""

import asyncio
import socket

import aiohttp
import pytest
from aiohttp import web

from ritornello.transport.aiohttp_internals import SocketConnector, handshake_headers, transport_of
from ritornello_api.http.aiohttp_internals import InspectableProtocol, RequestWithHook

pytestmark = [pytest.mark.live, pytest.mark.quick]


async def test_each_private_member_works():
    loop = asyncio.get_running_loop()
    near, far = socket.socketpair()
    states = []

    class Connector(SocketConnector):
        async def connect_socket(self):
            return near

    class Request(RequestWithHook):
        def add_headers(self, response):
            response.headers["Added"] = "yes"

    async def handle(request):
        ws = web.WebSocketResponse()
        await ws.prepare(request)
        states.append((protocol.is_handling_request, protocol.is_upgraded))
        states.append((protocol.has_queued_requests, protocol.is_reading_body))
        await ws.receive()
        return ws

    server = web.Server(handle, request_factory=lambda *args: Request(*args, loop))
    protocol = InspectableProtocol(server, loop=loop)
    await loop.connect_accepted_socket(lambda: protocol, far)
    assert not protocol.is_handling_request
    assert not protocol.is_upgraded

    async with (
        aiohttp.ClientSession(connector=Connector()) as http,
        http.ws_connect("http://localhost") as ws,
    ):
        assert handshake_headers(ws)["Added"] == "yes"
        assert transport_of(ws).get_extra_info("socket").fileno() == near.fileno()
    await server.shutdown(5)
    assert states == [(True, True), (False, False)]
