"""A connection leaves nothing behind for the garbage collector, which ignores frozen objects."""

import asyncio
import gc
import socket
import struct
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from aiohttp import web

from ritornello_api.operators.consumer_operator import ConsumerOperator
from ritornello_api.operators.end_waiters import EndWaiter
from ritornello_api.operators.long_poll import Waiter
from ritornello_api.websocket.connection import Connection
from ritornello_api.websocket.service import Service
from tests.api.servers import server
from tests.api.websocket.clients import connect
from tests.support.waiting import until

pytestmark = pytest.mark.live


def parts() -> list[object]:
    """Not with weak references, because compiled classes have none."""
    kinds = (Connection, ConsumerOperator, EndWaiter, Service, Waiter)
    return [one for one in gc.get_objects() if type(one) in kinds]


@pytest.mark.usefixtures("no_collector")
async def test_a_closed_connection_is_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    async with server(tmp_path) as running:
        async with connect(running) as ws:
            await ws.ask("new", theme=7, text="a", repeat_after=0)
            await ws.ask("credit", themes=[7], count=2)
            session = (await ws.push("session"))["session"]
            held = {"id": session["id"], "epoch": session["epoch"]}
            answers = [
                await ws.ask("append", **held, text="b"),
                await ws.ask("touch", **held),
                await ws.ask("new", theme=8, idempotency_key="a"),
                await ws.ask("new", theme=8, repeat_after=0),
                await ws.ask("acquire", themes=[8], wait=5),
                await ws.ask("acquire", themes=[8], wait=0.01),
                await ws.ask("get", id=session["id"], wait=0.01),
                await ws.ask("heartbeat"),
                await ws.ask("resume", sessions=[held], was=[]),
            ]
            assert not any("error" in one for one in answers)
            assert {type(one) for one in parts()} >= {Connection, ConsumerOperator, Service}
        await until(lambda: not parts())


_UPGRADE = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    f"Sec-WebSocket-Key: {'A' * 22}==\r\nSec-WebSocket-Protocol: ritornello.json.v1\r\n"
)


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("end", ["closed", "reset"])
@pytest.mark.parametrize("path", ["operate", "events"])
async def test_a_lost_connection_is_freed_too(tmp_path: Path, path: str, end: str) -> None:
    def handlers() -> int:
        return sum(issubclass(type(one), web.RequestHandler) for one in gc.get_objects())

    async with server(tmp_path) as running:
        url, before = urlsplit(str(running.url)), handlers()
        headers = _UPGRADE if path == "operate" else ""
        with socket.create_connection((url.hostname, url.port), timeout=60) as one:
            one.sendall(f"GET /v1/{path} HTTP/1.1\r\nHost: {url.netloc}\r\n{headers}\r\n".encode())
            assert (await asyncio.to_thread(one.recv, 65536)).split()[1] in {b"101", b"200"}
            assert handlers() == before + 1
            if end == "reset":
                one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            else:
                one.shutdown(socket.SHUT_WR)
                while await asyncio.to_thread(one.recv, 65536):
                    pass
        await until(lambda: handlers() <= before)
