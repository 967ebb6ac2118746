"""A proxy between clients and one server, which causes the faults of `Faults`.

The proxy decodes HTTP and WebSocket frames, so that a fault can affect a particular answer.
Everything else is forwarded unchanged, including pings and close codes, so that neither side
notices the proxy.
"""

import asyncio
import contextlib
import io
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, cast

import aiohttp
import msgspec
from aiohttp import WSCloseCode, WSMessage, WSMsgType, web

from ritornello.common.clock import now_s
from ritornello.functions.log import kit_urls
from ritornello.testing.faults import DELAY, DROP, DUPLICATE, WITHHOLD, Fault, Faults
from ritornello.testing.run_inspection import Seen
from ritornello.transport.connection import cluster_of
from ritornello.transport.rest import CLUSTER_HEADER

# Headers that belong to one connection and are not forwarded (RFC 9110, 7.6.1).
_HOP = frozenset(
    {
        "connection",
        "content-length",
        "host",
        "keep-alive",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
_BROKEN = 4000  # close code for the server: the client is gone, but may reconnect
_CLOSE_S = 2.0
_ACCEPT_TURNS = 3
_DECODERS: dict[WSMsgType, Any] = {
    WSMsgType.BINARY: msgspec.msgpack.decode,
    WSMsgType.TEXT: msgspec.json.decode,
}

_Close = tuple[int, str]


# Broken connections are intended, so they must not appear as errors in the log of a test.
_quiet = logging.getLogger("ritornello.testing.proxy")
_quiet.setLevel(logging.CRITICAL + 1)


class Proxy:
    """A proxy for one server. Create and use the proxy on one event loop."""

    def __init__(self, target: str, faults: Faults) -> None:
        """`target` is the server's address, `http://host:port`."""
        self._target = target
        self._faults = faults
        self.seen = Seen()
        self._conversations: set[asyncio.Task[None]] = set()
        self._listening: asyncio.Server | None = None
        self._client = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(total=None),
            auto_decompress=False,
            skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding", "Content-Type"),
        )
        self._web = web.Server(
            self._serve, handler_cancellation=True, access_log=None, logger=_quiet
        )

    async def start(self) -> None:
        """Listen on a free port. `url` is then the address for clients."""
        loop = asyncio.get_running_loop()
        self._listening = await loop.create_server(self._protocol, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._listening.sockets[0].getsockname()[1]}"
        kit_urls.add(self.url)

    async def cut(self) -> None:
        """Break all connections of clients, and wait until the server knows."""
        conversations = tuple(self._conversations)
        for connection in self._web.connections:
            _abort(connection.transport)
        if conversations:
            await asyncio.wait(conversations, timeout=2 * _CLOSE_S)

    async def stop(self) -> None:
        """Stop listening, and break all connections."""
        if self._listening is not None:
            # asyncio needs a few turns of the loop for a new connection, and never closes it if the
            # server closes meanwhile. So stop accepting connections first.
            for listening in self._listening.sockets:
                asyncio.get_running_loop().remove_reader(listening.fileno())
            for _ in range(_ACCEPT_TURNS):
                await asyncio.sleep(0)
            self._listening.close()
        await self.cut()
        for task in tuple(self._conversations):
            task.cancel()
        await self._web.shutdown(_CLOSE_S)
        await self._client.close()

    def _protocol(self) -> asyncio.Protocol:
        return _Refusal() if self._faults._refuses() else self._web()

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        is_upgrade = request.headers.get("Upgrade", "").lower() == "websocket"
        try:
            if is_upgrade:
                return await self._serve_websocket(request)
            return await self._serve_http(request)
        except (aiohttp.ClientError, OSError) as error:
            # The server is down, or its connection broke, so break the client's connection, too.
            raise _break_connection(request) from error

    # HTTP

    async def _serve_http(self, request: web.BaseRequest) -> web.StreamResponse:
        # `request.read` would refuse bodies above 1 MiB, which the server accepts.
        body = await request.content.read() if request.body_exists else None
        async with self._client.request(
            request.method,
            self._target + request.raw_path,
            headers=_forwarded(request.headers),
            data=None if body is None else io.BytesIO(body),  # aiohttp warns about large `bytes`
            allow_redirects=False,
        ) as answer:
            if answer.content_type == "text/event-stream":
                return await self._pass_on(request, answer)
            data = await answer.read()
            self.seen.note_body(data, answer.content_type)

            applied = self._faults._apply(_http_operation(request)) if self._faults._is_any else []
            await _until(now_s() + _late_s(applied))
            if _has(applied, DROP):
                raise _break_connection(request)
            if _has(applied, WITHHOLD):
                await asyncio.Event().wait()  # until the connection or the proxy closes

            response = web.Response(status=answer.status, reason=answer.reason, body=data)
            # Remove aiohttp's default content type, because the server's headers are added next.
            response.headers.popall("Content-Type", None)
            response.headers.extend(_forwarded(answer.headers))
            return response

    async def _pass_on(
        self, request: web.BaseRequest, answer: aiohttp.ClientResponse
    ) -> web.StreamResponse:
        """Forward an endless stream, piece by piece."""
        response = web.StreamResponse(status=answer.status, headers=_forwarded(answer.headers))
        await response.prepare(request)
        async for piece in answer.content.iter_any():
            await response.write(piece)
        await response.write_eof()
        return response

    # WebSocket

    async def _serve_websocket(self, request: web.BaseRequest) -> web.StreamResponse:
        client_headers = request.headers
        protocols = tuple(
            name.strip()
            for name in client_headers.get("Sec-WebSocket-Protocol", "").split(",")
            if name.strip()
        )
        headers = {
            key: value
            for key, value in _forwarded(client_headers)
            if not key.lower().startswith("sec-websocket")
        }
        try:
            server_ws = await self._client.ws_connect(
                self._target + request.raw_path,
                protocols=protocols,
                headers=headers,
                autoclose=False,
                autoping=False,
                max_msg_size=0,
                compress=0,
                timeout=aiohttp.ClientWSTimeout(ws_close=_CLOSE_S),
            )
        except aiohttp.WSServerHandshakeError as error:
            return web.Response(status=error.status, text=error.message)

        client_ws = web.WebSocketResponse(
            protocols=(server_ws.protocol,) if server_ws.protocol else (),
            autoclose=False,
            autoping=False,
            max_msg_size=0,
            compress=False,
            timeout=_CLOSE_S,
        )
        if cluster := cluster_of(server_ws):
            client_ws.headers[CLUSTER_HEADER] = cluster
        await client_ws.prepare(request)

        conversation = _Conversation(self._faults, self.seen, request, client_ws, server_ws)
        task = asyncio.ensure_future(conversation.run())
        self._conversations.add(task)
        task.add_done_callback(self._conversations.discard)
        # aiohttp cancels this task if the client disconnects. Earlier frames must still be
        # forwarded.
        await asyncio.shield(task)
        return client_ws


@dataclass(eq=False, repr=False)
class _Conversation:
    """A client's WebSocket, and the proxy's own WebSocket to the server."""

    _faults: Faults
    _seen: Seen
    _request: web.BaseRequest
    _client_ws: web.WebSocketResponse
    _server_ws: aiohttp.ClientWebSocketResponse
    # The names of pending requests, by `seq`.
    _pending: dict[int, tuple[str, ...]] = field(default_factory=dict)
    # Frames for the client, with the time when each is due.
    _outgoing: asyncio.Queue[tuple[float, WSMessage]] = field(default_factory=asyncio.Queue)

    async def run(self) -> None:
        """Forward frames until one side closes or breaks. Then close or break the other side."""
        reading_client = asyncio.ensure_future(self._read_client())
        reading_server = asyncio.ensure_future(self._read_server())
        writing = asyncio.ensure_future(self._write_client())
        tasks = (reading_client, reading_server, writing)

        # The close codes for both sides. With 0, the client's connection is aborted instead.
        client_code = 0
        server_code = _BROKEN
        reason = ""
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if reading_client.done():
                client_code, reason = _result(reading_client)
                server_code = client_code or _BROKEN
            elif reading_server.done():
                client_code, reason = _result(reading_server)
                if client_code:
                    await self._flush(writing)  # the frames before the close frame
        finally:
            # Stop reading first, because `close` reads the other side's close frame itself.
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            # Close the server's side first, so that the server knows before the client's `close`
            # returns.
            with contextlib.suppress(ConnectionError, RuntimeError):
                await self._server_ws.close(code=server_code, message=reason.encode())
            if client_code:
                with contextlib.suppress(ConnectionError, RuntimeError):
                    await self._client_ws.close(code=client_code, message=reason.encode())
            else:
                _abort(self._request.transport)

    async def _flush(self, writing: asyncio.Task[_Close]) -> None:
        joined = asyncio.ensure_future(self._outgoing.join())
        await asyncio.wait((joined, writing), return_when=asyncio.FIRST_COMPLETED)
        joined.cancel()

    async def _read_client(self) -> _Close:
        """Forward everything from the client to the server at once."""
        while True:
            message = await self._client_ws.receive()
            if (end := _end(message)) is not None:
                return end
            for request in _decode(message):
                self._pending[request.get("seq", 0)] = _names(request)
            with contextlib.suppress(ConnectionError):  # `_read_server` handles the lost connection
                await _send(self._server_ws, message)

    async def _read_server(self) -> _Close:
        """Queue frames from the server for the client, and apply the faults."""
        while True:
            message: WSMessage = await self._server_ws.receive()
            if (end := _end(message)) is not None:
                return end
            answers, applied = self._apply_faults(message)

            if _has(applied, DROP):
                return 0, ""
            if _has(applied, WITHHOLD) or _has(applied, DUPLICATE):
                if not answers:
                    continue
                message = _encode(message, answers)
            self._outgoing.put_nowait((now_s() + _late_s(applied), message))

    async def _write_client(self) -> _Close:
        while True:
            due_s, message = await self._outgoing.get()
            await _until(due_s)
            try:
                await _send(self._client_ws, message)
            except ConnectionError, RuntimeError:
                return 0, ""
            finally:
                self._outgoing.task_done()

    def _apply_faults(self, message: WSMessage) -> tuple[list[dict[str, Any]], list[Fault]]:
        """Returns the answers that are left of a frame, and the faults that affect it."""
        answers: list[dict[str, Any]] = []
        applied: list[Fault] = []
        for answer in _decode(message):
            self._seen.note(answer)
            push = answer.get("push")
            names = self._pending.pop(answer.get("seq", 0), ("",)) if push is None else (str(push),)
            faults = self._faults._apply(*names, is_push=push is not None)
            applied += faults

            if not _has(faults, WITHHOLD):
                answers.append(answer)
            if _has(faults, DUPLICATE):
                answers.append(answer)
        return answers, applied


class _Refusal(asyncio.Protocol):
    """Breaks a new connection at once."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        _abort(transport)


def _forwarded(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(key, value) for key, value in headers.items() if key.lower() not in _HOP]


def _result(task: asyncio.Task[_Close]) -> _Close:
    """Return the close code from the task that reads one side, or 0 after an error."""
    return (0, "") if task.cancelled() or task.exception() is not None else task.result()


def _end(message: WSMessage) -> _Close | None:
    """Return the close code in a message: 0 if the connection broke, None if it is still open."""
    match message.type:
        case WSMsgType.CLOSE:
            return int(message.data or WSCloseCode.OK), str(message.extra or "")
        case WSMsgType.CLOSING | WSMsgType.CLOSED | WSMsgType.ERROR:
            return 0, ""
        case _:
            return None


async def _send(
    socket: web.WebSocketResponse | aiohttp.ClientWebSocketResponse, message: WSMessage
) -> None:
    data = message.data.encode() if message.type is WSMsgType.TEXT else bytes(message.data)
    await socket.send_frame(data, message.type)


def _decode(message: WSMessage) -> list[dict[str, Any]]:
    """Decode the messages of a frame. Empty for an invalid frame: the receiver will refuse it."""
    try:
        decoded = _DECODERS[message.type](message.data)
    except KeyError, msgspec.DecodeError, UnicodeDecodeError:  # KeyError: a ping or a pong
        return []
    messages = decoded if isinstance(decoded, list) else [decoded]
    return [fields for fields in messages if isinstance(fields, dict)]


def _encode(original: WSMessage, answers: list[dict[str, Any]]) -> WSMessage:
    if original.type is WSMsgType.BINARY:
        return original._replace(data=msgspec.msgpack.encode(answers))
    return original._replace(data=msgspec.json.encode(answers).decode())


def _names(request: dict[str, Any]) -> tuple[str, ...]:
    """Return the names that select a request: its operation, and any that it replaces.

    Other transactions are only a `txn`, so they do not use up a fault that is meant for a call.
    """
    match request:
        case {"op": "txn", "operations": [{"op": "new"}, {"op": "link"}]}:
            return "txn", "new"  # a function starts a child
        case {"op": "link"}:
            return "link", "get"  # a function reads how far its children are
        case _:
            return (str(request.get("op", "")),)


def _http_operation(request: web.BaseRequest) -> str:
    """Return the operation of a request, as the WebSocket protocol names it."""
    last = request.path.rstrip("/").rpartition("/")[2]
    match request.method:
        case "GET" | "HEAD":
            return "get"
        case _ if request.path.startswith("/v1/workers/"):
            return "heartbeat"  # a worker's record is kept in the background
        case "DELETE":
            return "remove"
        case _:
            return "new" if last == "sessions" else last


def _has(applied: list[Fault], kind: str) -> bool:
    return any(fault.kind == kind for fault in applied)


def _late_s(applied: list[Fault]) -> float:
    return max((fault.seconds for fault in applied if fault.kind == DELAY), default=0.0)


async def _until(due_s: float) -> None:
    """Wait until a time. Checks the clock, because timers of some event loops fire early."""
    while (left_s := due_s - now_s()) > 0:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(left_s)


def _break_connection(request: web.BaseRequest) -> ConnectionResetError:
    """Abort a client's connection. Returns an error that ends the request."""
    _abort(request.transport)
    return ConnectionResetError("the connection is broken")


def _abort(transport: asyncio.BaseTransport | None) -> None:
    # No `isinstance` check: uvloop's transports do not inherit from `asyncio.Transport`.
    if transport is not None:
        cast("asyncio.Transport", transport).abort()
