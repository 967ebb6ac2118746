"""All of the client's uses of aiohttp's private members. None has a public alternative."""

import asyncio
import socket
from collections.abc import Mapping

import aiohttp
from aiohttp.client_proto import ResponseHandler


def handshake_headers(ws: aiohttp.ClientWebSocketResponse) -> Mapping[str, str]:
    return ws._response.headers


def transport_of(ws: aiohttp.ClientWebSocketResponse) -> asyncio.Transport:
    return ws._writer.transport


class SocketConnector(aiohttp.BaseConnector):
    """A connector whose subclass connects a Unix socket itself."""

    async def connect_socket(self) -> socket.socket:
        raise NotImplementedError

    async def _create_connection(self, *_: object, **__: object) -> ResponseHandler:
        connected = await self.connect_socket()
        loop = asyncio.get_running_loop()
        _transport, protocol = await loop.create_unix_connection(self._factory, sock=connected)
        return protocol
