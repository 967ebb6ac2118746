"""Limits the number of connections, and responds to invalid HTTP.

When the limit is reached, the server still accepts a few extra connections, but only for health
checks and metrics: a supervisor must not kill a node because it is busy. Other requests on extra
connections are refused.

This module extends classes of aiohttp, so that every error response is a problem document, and
invalid requests do not fill the log.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import LineTooLong

from ritornello_api.http.aiohttp_internals import InspectableProtocol
from ritornello_api.http.calls import REQUEST_ID
from ritornello_api.http.credentials import OWNER
from ritornello_api.process.descriptors import EXTRA_CONNECTIONS
from ritornello_api.schemas.problems import (
    INTERNAL,
    PROBLEM_TYPE,
    Problem,
    Refusal,
    bad_request,
    refusal,
)
from ritornello_api.settings.build import HttpSettings

_LINGER_S = 2.0  # maximum time to read the rest of a body that is not needed
_HEADERS_MAX = 64
_EXTRA_S = 0.1  # the minimum time that an extra connection stays open, even if new connections wait
_POLL_S = 0.01
# The server of a local folder runs as long as a program is connected to its Unix socket, so these
# connections must not time out when they are idle.
_OWNER_IDLE_S = 1e9

_log = logging.getLogger(__name__)

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
NextId = Callable[[], str]


class Server(web.Server):
    """Makes a protocol for each connection, and counts connections."""

    def __init__(
        self,
        handler: Handler,
        settings: HttpSettings,
        next_id: NextId,
        request_factory: Callable[..., web.BaseRequest],
    ) -> None:
        super().__init__(handler, request_factory=request_factory, handler_cancellation=True)
        self.loop = asyncio.get_running_loop()
        self.settings = settings
        self.next_id = next_id
        self.count = 0  # number of connections within the limits
        self.by_host: dict[str, int] = {}
        self._has_logged_limit = False
        self._extra: dict[Protocol, float] = {}  # start times of extra connections, oldest first

    def __call__(self, host: str = "") -> Protocol:
        """Make the protocol of a new connection from a host."""
        protocol = Protocol(self, host)
        self.place(protocol)
        return protocol

    def place(self, protocol: Protocol) -> Problem | None:
        """Count a connection.

        If a limit is reached, keep the connection as an extra one, and return the problem.
        """
        problem = self._problem(protocol.host)
        if problem is not None:
            self._extra.setdefault(protocol, self.loop.time())
            return problem
        self._extra.pop(protocol, None)
        protocol.has_place = True
        self.count += 1
        self.by_host[protocol.host] = self.by_host.get(protocol.host, 0) + 1
        return None

    def _problem(self, host: str) -> Problem | None:
        settings = self.settings
        if self.count >= settings.connections:
            if not self._has_logged_limit:
                self._has_logged_limit = True
                _log.warning("the limit of %d connections is reached, refusing more", self.count)
            return _too_many(f"this server already has {settings.connections} connections")
        if 0 < settings.connections_per_host <= self.by_host.get(host, 0):
            return _too_many(f"{host} already has {settings.connections_per_host} connections")
        return None

    def remove(self, protocol: Protocol) -> None:
        """Stop counting a closed connection. May be called more than once."""
        self._extra.pop(protocol, None)
        if protocol.has_place:
            protocol.has_place = False
            self.count -= 1
            if self.count < self.settings.connections / 2:
                self._has_logged_limit = False
            left = self.by_host[protocol.host] - 1
            if left:
                self.by_host[protocol.host] = left
            else:
                del self.by_host[protocol.host]

    async def make_room(self) -> None:
        """Wait until another connection can be accepted, possibly as an extra connection."""
        while len(self._extra) >= EXTRA_CONNECTIONS:
            oldest, since_s = next(iter(self._extra.items()))
            wait_s = since_s + _EXTRA_S - self.loop.time()
            if wait_s > 0:
                await asyncio.sleep(min(wait_s, _POLL_S))
            else:
                oldest.end()


def _too_many(detail: str) -> Problem:
    return refusal("too_many_connections", detail, retry_after_ms=1000).problem


class Protocol(InspectableProtocol):
    """One connection."""

    __slots__ = ("_has_eof", "_needs_client", "_server", "handshake", "has_place", "host")

    def __init__(self, server: Server, host: str) -> None:
        settings = server.settings
        super().__init__(
            server,
            loop=server.loop,
            access_log=None,  # type: ignore[arg-type]  # documented, but not annotated
            auto_decompress=False,
            keepalive_timeout=_OWNER_IDLE_S if host == OWNER else settings.idle_timeout_ms / 1000,
            lingering_time=_LINGER_S,
            max_field_size=settings.header_bytes,
            max_headers=_HEADERS_MAX,
            max_line_size=settings.header_bytes,
            # Setting SO_KEEPALIVE fails on macOS if the client has left. So the listener sets the
            # option instead of aiohttp, and handles the error.
            tcp_keepalive=False,
        )
        self._server = server
        self.host = host  # the key under which connections are counted, see `address_key`
        self.has_place = False  # False for an extra connection above the limits
        self.handshake: asyncio.Task[None] | None = None  # TLS handshake in progress
        self._has_eof = False  # whether the client has closed its side of the connection
        self._needs_client = False  # whether to drop the current request if the client leaves

    def need_place(self) -> None:
        """Raise `Refusal` if this is an extra connection and the limits are still reached."""
        if self.has_place:
            return
        problem = self._server.place(self)
        if problem is not None:
            raise Refusal(problem)

    def begin(self, request: web.BaseRequest) -> None:
        """Prepare for a request. Raises ConnectionError if the body can no longer arrive."""
        self._needs_client = False
        if self._has_eof:
            if not request.content.is_eof():
                self.force_close()
                raise ConnectionResetError("the client disconnected")
            if not self.has_queued_requests:
                self.close()  # closes after the current response

    def need_client(self) -> None:
        """Close the connection if the client has closed its side, or does so during this request.

        A client that has closed its side has probably left. Handlers call this method if the result
        would then be useless, for example an acquired session. They submit the operation even if
        the client has left, because the operation may end a session.
        """
        self._needs_client = True
        if self._has_eof:
            self.force_close()

    def eof_received(self) -> bool:  # type: ignore[override]  # aiohttp returns None
        """Return whether to keep the connection after the client has closed its side.

        The client may have left, but it may also wait for its response. So the connection stays
        open, unless the handler of the current request called `need_client`.
        """
        self._has_eof = True
        awaits_response = self.has_queued_requests or self.is_handling_request
        if (
            not awaits_response
            or self._needs_client
            or self.is_upgraded
            or self.ssl_context is not None  # TLS connections cannot be half closed
            or self.is_reading_body
        ):
            return False
        if not self.has_queued_requests:
            self.close()  # closes after the current response
        return True

    def end(self) -> None:
        """Close the connection at once."""
        self._server.remove(self)
        if self.handshake is not None:
            self.handshake.cancel()
        elif self.transport is not None:
            self.transport.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._server.remove(self)
        super().connection_lost(exc)

    def log_exception(self, *args: Any, **kw: Any) -> None:  # noqa: ANN401 - aiohttp's signature
        """Log unexpected errors, but not errors caused by a client."""
        if not isinstance(kw.get("exc_info"), web.RequestPayloadError | ConnectionError):
            super().log_exception(*args, **kw)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to invalid HTTP, and close the connection.

        The connection cannot be used again, because it is unknown where the next request begins.
        """
        if request.writer.output_size > 0:
            raise ConnectionError("the response has already begun")

        if isinstance(exc, LineTooLong) or "Too many headers" in str(message):
            bound = f"{self._server.settings.header_bytes} bytes per line or {_HEADERS_MAX} lines"
            detail = f"the header is larger than {bound}"
            problem = refusal("header_too_large", detail).problem
        elif status == 500:  # noqa: PLR2004 - the handler has raised, which `Http` prevents
            self.log_exception("unexpected error in a request", exc_info=exc)
            problem = INTERNAL
        else:
            # Use only the first line of aiohttp's message: the others quote the request, which
            # may contain a secret.
            first_line = str(message or "").strip().partition("\n")[0]
            detail = f"invalid HTTP: {first_line[:200]!a}"
            if "Invalid char in url" in first_line:
                detail = "percent-encode characters other than ASCII in the path and the query"
            problem = bad_request(detail).problem

        request_id = self._server.next_id()
        response = web.Response(
            body=problem.document(request_id),
            status=problem.status,
            headers={"Content-Type": PROBLEM_TYPE, REQUEST_ID: request_id},
        )
        response.force_close()
        return response
