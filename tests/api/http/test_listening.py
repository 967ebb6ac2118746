"""The listener of the HTTP server."""

import asyncio
import gc
import socket

import pytest

from ritornello_api.http.listening import HttpListener
from ritornello_cluster.network.settings import Address

pytestmark = pytest.mark.live


class Connected(asyncio.Protocol):
    handshake = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.abort()

    def end(self) -> None:
        pass


class Accepting:
    """Stands in for the server, which has room, and closes each connection at once."""

    async def make_room(self) -> None:
        pass

    def __call__(self, _: str) -> Connected:
        return Connected()


@pytest.mark.parametrize("turns", range(5))
async def test_a_connection_that_arrives_at_the_stop_is_closed(turns: int) -> None:
    listener = HttpListener(Accepting(), None)
    await listener.start(Address("127.0.0.1", 0))
    await asyncio.sleep(0.01)  # until it waits for a connection
    with socket.create_connection(listener.addresses[0]):
        for _ in range(turns):
            await asyncio.sleep(0)
        await listener.stop()
    await asyncio.sleep(0.01)
    gc.collect()  # an open socket would give a ResourceWarning, which fails the test
