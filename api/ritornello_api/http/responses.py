"""HTTP requests, and responses that are faster than aiohttp's own.

Nearly every response is small and is not streamed, and the client keeps the connection open. This
module formats such responses itself, and writes them at once. aiohttp sends all other responses.
"""

import asyncio
import time
from collections.abc import Awaitable, Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Any

from aiohttp import HttpVersion11, web
from aiohttp.abc import AbstractStreamWriter

from ritornello_api.http.aiohttp_internals import RequestWithHook
from ritornello_api.http.memory_budget import MemoryBudget
from ritornello_api.security import Principal

SERVER = "Ritornello"

# Larger responses may not fit into the socket's buffers, and have to wait until the client reads.
SMALL_BYTES = 32 * 1024

_STATUS_LINES = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus
}
_EMPTY = frozenset((204, 304))


class HttpRequest(RequestWithHook):
    """A request, with additional data of this server."""

    added: Mapping[str, str] = {}  # headers to add to any response
    principal: Principal | None = None  # set by authentication
    ticket: str | None = None  # the value of `ticket` in the query
    timeout_s: float = 30.0  # maximum time for the client to read the response
    room: MemoryBudget  # memory that the bodies of all requests share
    room_bytes = 0  # number of bytes in `room` that this request takes

    def listed(self, name: str) -> str | None:
        """The value of a list header, which may be split into several lines (RFC 9110, 5.3)."""
        lines = self.headers.getall(name, None)
        return None if lines is None else ", ".join(lines)

    def need_client(self) -> None:
        """Close the connection as soon as the client closes its side. See `Protocol`."""
        protocol: Any = self.protocol  # a `ritornello_api.http.protocol.Protocol`
        protocol.need_client()

    async def send(self, response: web.StreamResponse, data: bytes) -> None:
        """Write a part of a stream. Raises TimeoutError if the client does not read."""
        async with asyncio.timeout(self.timeout_s):
            await response.write(data)

    def abort(self) -> None:
        """Close the connection at once."""
        if self.transport is not None:
            self.transport.abort()

    def add_headers(self, response: web.StreamResponse) -> None:
        headers = response.headers
        headers["Server"] = SERVER
        for name, value in self.added.items():
            if name == "Vary" and name in headers:
                headers[name] += f", {value}"
            else:
                headers[name] = value


class Answer(web.Response):
    """A complete response."""

    _is_written = False  # whether `prepare` has written the whole response
    _unfinished: web.BaseRequest | None = None  # the request, while aiohttp writes the response

    @property
    def keep_alive(self) -> bool | None:
        decided = super().keep_alive
        return True if decided is None and self._is_written else decided

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        if self._is_written:
            return None
        body = self.body
        if (
            not isinstance(request, HttpRequest)
            or not isinstance(body, bytes)
            or len(body) > SMALL_BYTES
            or self.status in _EMPTY
            or self.keep_alive is not None  # `force_close` was called
            or not request.keep_alive
            or request.version != HttpVersion11
            or request.method == "HEAD"
        ):
            self._unfinished = request
            return await super().prepare(request)

        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the client disconnected")

        head = [_STATUS_LINES[self.status]]
        headers = self.headers
        added = request.added
        if "Vary" in added and "Vary" in headers:
            headers["Vary"] += f", {added['Vary']}"
            added = {name: value for name, value in added.items() if name != "Vary"}
        head += [f"{name}: {value}\r\n" for name, value in headers.items()]
        head += [f"{name}: {value}\r\n" for name, value in added.items()]
        head.append(
            f"Content-Length: {len(body)}\r\nDate: {_http_date(int(time.time()))}\r\n"
            f"Server: {SERVER}\r\n\r\n"
        )

        transport.write("".join(head).encode() + body)
        self._is_written = True
        if request.protocol.writing_paused:
            await _in_time(request, request.writer.drain())  # Earlier responses are still unread.
        return None

    async def write_eof(self, data: bytes = b"") -> None:
        request = self._unfinished
        self._unfinished = None
        if isinstance(request, HttpRequest):
            await _in_time(request, super().write_eof(data))
        elif not self._is_written:
            await super().write_eof(data)


@lru_cache(maxsize=1)
def _http_date(now_s: int) -> str:
    return formatdate(now_s, usegmt=True)


async def _in_time(request: HttpRequest, writing: Awaitable[None]) -> None:
    """Wait for a write. Disconnect a client that does not read, to free the memory that it uses."""
    try:
        async with asyncio.timeout(request.timeout_s):
            await writing
    except TimeoutError as error:
        request.abort()
        raise ConnectionResetError("the client does not read its response") from error
