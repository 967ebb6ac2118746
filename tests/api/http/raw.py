"""Requests as raw bytes, for tests of requests that no client library sends."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.api.http.client import Answer
from tests.api.servers import READY_S, Running

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def connection(running: Running) -> AsyncIterator[Streams]:
    reader, writer = await asyncio.open_connection("127.0.0.1", running.port)
    try:
        yield reader, writer
    finally:
        writer.close()


async def answer(reader: asyncio.StreamReader) -> Answer:
    """Read the next answer on a connection."""
    async with asyncio.timeout(READY_S):
        head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        fields = (line.partition(": ") for line in head[1:] if line)
        headers = {name: value for name, _, value in fields}
        body = await reader.readexactly(int(headers.get("Content-Length", 0)))
    return Answer(int(head[0].split()[1]), headers, body)


async def ask(running: Running, request: bytes) -> Answer:
    """Send bytes over a new connection, and read the answer."""
    async with connection(running) as (reader, writer):
        writer.write(request)
        return await answer(reader)


async def is_closed(reader: asyncio.StreamReader) -> bool:
    """Wait until the server has closed the connection."""
    async with asyncio.timeout(READY_S):
        return await reader.read() == b""


class Slow:
    """A client that requests a path, and reads only when it is told to."""

    def __init__(self, running: Running, path: str) -> None:
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        self.socket.connect(("127.0.0.1", running.port))
        self.socket.sendall(f"GET {path} HTTP/1.1\r\nHost: {running.host}\r\n\r\n".encode())
        self.socket.setblocking(False)  # noqa: FBT003 - its only argument

    async def read(self) -> bytes:
        return await asyncio.get_running_loop().sock_recv(self.socket, 1 << 20)
