"""Sockets that behave as those of macOS do."""

import asyncio
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ritornello.cli.processes.health import Health
from ritornello.cli.processes.supervisor import WorkerProcess
from ritornello.transport.core import process
from tests.api.http import raw
from tests.api.servers import server

pytestmark = pytest.mark.live


async def test_a_server_survives_clients_that_have_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def accept(self: socket.socket, real: Any = socket.socket.accept) -> tuple[socket.socket, None]:
        return real(self)[0], None

    monkeypatch.setattr("aiohttp.web_protocol.tcp_keepalive", Mock(side_effect=OSError))
    async with server(tmp_path) as running:
        with monkeypatch.context() as patch:
            patch.setattr(socket.socket, "accept", accept)
            async with raw.connection(running) as (reader, _):
                assert await raw.is_closed(reader)
        answer = await raw.ask(running, b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert answer.status == 200


async def test_a_worker_does_not_wait_for_a_parent_that_does_not_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    send = socket.socket.send
    monkeypatch.setattr(socket.socket, "send", lambda self, data, _flags=0: send(self, data))
    # `WorkerProcess` replaces it.
    monkeypatch.setattr(process, "on_connected", process.on_connected)
    worker, parent = socket.socketpair()
    with worker, parent:
        async with asyncio.timeout(10):
            await asyncio.to_thread(
                WorkerProcess(1, worker).report, Health(not_ready="x" * 2_000_000)
            )
