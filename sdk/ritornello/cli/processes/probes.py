"""Answers `GET /livez` and `GET /readyz` for a worker, at the address in `--health-bind`.

The server has its own thread, so it answers while the program is imported or a step blocks. It does
not use `aiohttp.web`, because importing that would delay the start.
"""

import asyncio
import errno
import os
import re
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from http import HTTPStatus
from typing import NamedTuple

import click

from ritornello.cli.processes.health import Health

_ADDRESS = re.compile(r"(?:(?:\[(?P<ipv6>[^]]+)]|(?P<host>[^][:/]*)):)?(?P<port>[0-9]{1,5})")
_PORT_MAX = 65_535
_REQUEST_S = 5.0  # time for a client to send its request
_REQUEST_BYTES = 16 << 10
# These errors mean that the machine lacks an address, for example because IPv6 is off.
_ABSENT = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})


class Address(NamedTuple):
    """Where to listen."""

    host: str | None  # None: all addresses of this machine, IPv4 and IPv6
    port: int


def _address(ctx: click.Context, param: click.Parameter, value: str | None) -> Address | None:
    if value is None:
        return None
    parts = _ADDRESS.fullmatch(value)
    if parts is None or not 1 <= int(parts["port"]) <= _PORT_MAX:
        advice = f"write a port from 1 to {_PORT_MAX}, or an address such as 127.0.0.1:7602"
        raise click.BadParameter(f"{value!r} is not an address; {advice} or [::]:7602", ctx, param)
    host = parts["ipv6"] or parts["host"]
    return Address(None if host in {"", "::"} else host, int(parts["port"]))


health_bind = click.option(
    "--health-bind",
    metavar="ADDRESS",
    callback=_address,
    help="Serve the health checks GET /livez and /readyz on HOST:PORT. "
    "[::]:PORT or PORT listens on all addresses.",
)


def serve(address: Address, health: Callable[[], Health]) -> None:
    """Answer probes until this process ends. Raises OSError if it cannot listen."""
    sockets = _listen(address)
    if sys.platform != "win32":  # `exec` closes the sockets, but `fork` alone does not
        os.register_at_fork(after_in_child=partial(_close, sockets))
    threading.Thread(
        target=lambda: asyncio.run(_serve(sockets, health)), name="ritornello-probes", daemon=True
    ).start()


def _listen(address: Address) -> list[socket.socket]:
    """Listen at each IP address of the host, except those that this machine does not have."""
    sockets: list[socket.socket] = []
    try:
        infos = socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, _, _, _, socket_address in dict.fromkeys(infos):
            try:
                sockets.append(socket.create_server(socket_address, family=family))
            except OSError as error:
                if error.errno not in _ABSENT:
                    raise
    except (OSError, UnicodeError) as error:
        _close(sockets)
        raise OSError(f"--health-bind: cannot listen at {_shown(address)}: {error}") from error

    if not sockets:
        raise OSError(f"--health-bind: {_shown(address)} is not an address of this machine")
    return sockets


def _shown(address: Address) -> str:
    host = address.host or "::"
    return f"[{host}]:{address.port}" if ":" in host else f"{host}:{address.port}"


def _close(sockets: list[socket.socket]) -> None:
    for listener in sockets:
        listener.close()


async def _serve(sockets: list[socket.socket], health: Callable[[], Health]) -> None:
    answer = partial(_answer, health)
    servers = [
        await asyncio.start_server(answer, sock=listener, limit=_REQUEST_BYTES)
        for listener in sockets
    ]
    await asyncio.gather(*(server.serve_forever() for server in servers))


async def _answer(
    health: Callable[[], Health], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    # OSError includes TimeoutError.
    with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
        async with asyncio.timeout(_REQUEST_S):
            request = await reader.readuntil(b"\r\n\r\n")
        writer.write(_response(request, health()))


def _response(request: bytes, health: Health) -> bytes:
    method, _, rest = request.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]

    match method, path:
        case b"GET" | b"HEAD", b"/livez":
            status = _status(health.not_live)
            text = health.not_live or "live"
        case b"GET" | b"HEAD", b"/readyz":
            status = _status(health.not_ready)
            text = health.not_ready or "ready"
        case _:
            status = HTTPStatus.NOT_FOUND
            text = "use GET /livez or GET /readyz"

    body = f"{text}\n".encode(errors="backslashreplace")
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain; charset=utf-8\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (b"" if method == b"HEAD" else body)


def _status(trouble: str) -> HTTPStatus:
    return HTTPStatus.SERVICE_UNAVAILABLE if trouble else HTTPStatus.OK
