"""Accepts connections, with or without TLS.

A connection is counted before its TLS handshake, because it takes a file descriptor even if it
never completes the handshake, and the journal needs descriptors too. asyncio's own servers report a
connection only after the handshake, so this module accepts connections itself.
"""

import asyncio
import itertools
import logging
import socket
import ssl
from collections.abc import Callable

from ritornello_api.http.credentials import OWNER
from ritornello_api.http.protocol import Protocol, Server
from ritornello_api.security import address_key
from ritornello_cluster.network.listening import listen
from ritornello_cluster.network.settings import Bind

HANDSHAKE_S = 10.0
CLOSE_S = 1.0
_BACKLOG = 1024
_ACCEPTS_PER_TURN = 32  # each can be followed by a TLS handshake of a millisecond
_LAST_HANDSHAKES_S = 0.1  # maximum time for handshakes in progress when the listener stops
_PAUSE_S = 0.5  # delay after accept has failed, for example because of too many open files

_log = logging.getLogger(__name__)


class HttpListener:
    """Listens on one or more addresses."""

    def __init__(self, server: Server, context: ssl.SSLContext | None) -> None:
        self._server = server
        self._context = context
        self._sockets: list[socket.socket] = []
        self._accepting: list[asyncio.Task[None]] = []
        self._handshakes: set[asyncio.Task[None]] = set()
        self._on_owner: Callable[[], None]

    async def start(self, bind: Bind) -> None:
        """Start to listen. Raises `BindError` if an address is not available."""
        self._sockets = await listen(bind, _BACKLOG)
        self._accepting = [
            asyncio.ensure_future(self._accept(listening)) for listening in self._sockets
        ]

    def listen_for_owner(self, path: str, on_accepted: Callable[[], None]) -> None:
        """Also listen at a Unix socket. It needs no token, so the umask must keep others out."""
        listening = socket.create_server(path, family=socket.AF_UNIX, backlog=_BACKLOG)
        listening.settimeout(0)
        self._on_owner = on_accepted
        self._sockets.append(listening)
        self._accepting.append(asyncio.ensure_future(self._accept(listening)))

    @property
    def has_owner(self) -> bool:
        """Whether the Unix socket has a connection."""
        return OWNER in self._server.by_host

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The addresses on which the server listens."""
        return [
            listening.getsockname()[:2]
            for listening in self._sockets
            if listening.family != socket.AF_UNIX
        ]

    async def stop(self) -> None:
        """Accept no more connections. Connections that completed their handshake stay open."""
        for task in self._accepting:
            task.cancel()
        if self._accepting:
            await asyncio.wait(self._accepting)
        for listening in self._sockets:
            listening.close()
        self._sockets.clear()

        if self._handshakes:
            _, late = await asyncio.wait(self._handshakes, timeout=_LAST_HANDSHAKES_S)
            for handshake in late:
                handshake.cancel()
            if late:
                await asyncio.wait(late)

    async def close(self) -> None:
        """Stop, and close all connections after their current responses."""
        await self.stop()
        await asyncio.sleep(0)  # read requests that have already arrived, to answer them
        self._server.pre_shutdown()
        await self._server.shutdown(CLOSE_S)

    async def _accept(self, listening: socket.socket) -> None:
        problem = ""
        for attempt in itertools.count(1):
            if not attempt % _ACCEPTS_PER_TURN:
                await asyncio.sleep(0)
            await self._server.make_room()
            try:
                # `loop.sock_accept` would lose a connection if it is cancelled at the same moment.
                accepted, address = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                await _until_readable(listening)
            except OSError as error:
                previous_problem = problem
                problem = str(error)
                if problem != previous_problem:  # Log a lasting error only once.
                    _log.error("cannot accept connections: %s", error)
                await asyncio.sleep(_PAUSE_S)
            else:
                problem = ""
                if listening.family == socket.AF_UNIX:
                    self._on_owner()
                    self._start(accepted, OWNER)
                elif address is None:  # macOS gives no address for a connection that was reset
                    accepted.close()
                else:
                    self._start(accepted, address_key(address[0]))

    def _start(self, accepted: socket.socket, host: str) -> None:
        protocol = self._server(host)
        task = asyncio.ensure_future(
            _shake_hands(accepted, None if host == OWNER else self._context, protocol)
        )
        protocol.handshake = task
        self._handshakes.add(task)

        def on_handshake_done(task: asyncio.Task[None]) -> None:
            # Clean up here, because the task may have been cancelled before it ran.
            self._handshakes.discard(task)
            protocol.handshake = None
            error = None if task.cancelled() else task.exception()
            if not task.cancelled() and error is None:
                return
            if not isinstance(error, OSError | EOFError | None):
                _log.error("unexpected error in a TLS handshake", exc_info=error)
            protocol.end()
            accepted.close()

        task.add_done_callback(on_handshake_done)


async def _until_readable(listening: socket.socket) -> None:
    """Wait for a connection, without accepting it."""
    loop = asyncio.get_running_loop()
    event = asyncio.Event()
    loop.add_reader(listening, event.set)
    try:
        await event.wait()
    finally:
        loop.remove_reader(listening)


async def _shake_hands(
    accepted: socket.socket, context: ssl.SSLContext | None, protocol: Protocol
) -> None:
    """Do the TLS handshake. Raises OSError or EOFError if it fails or takes too long."""
    accepted.settimeout(0)
    if accepted.family != socket.AF_UNIX:
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    await asyncio.get_running_loop().connect_accepted_socket(
        lambda: protocol,
        accepted,
        ssl=context,
        ssl_handshake_timeout=None if context is None else HANDSHAKE_S,
    )
