"""The proxy between clients and a server under test."""

import asyncio
import gc
import socket
from urllib.parse import urlsplit

import pytest

from ritornello.testing import Faults
from ritornello.testing.proxy import Proxy

pytestmark = pytest.mark.live


@pytest.mark.parametrize("turns", range(5))
def test_a_connection_that_arrives_at_the_stop_is_closed(turns: int) -> None:
    async def connect_and_stop() -> None:
        proxy = Proxy("http://127.0.0.1:1", Faults(lambda: None))
        await proxy.start()
        with socket.create_connection(("127.0.0.1", urlsplit(proxy.url).port)):
            for _ in range(turns):
                await asyncio.sleep(0)
            await proxy.stop()

    asyncio.run(connect_and_stop())  # asyncio's own loop, as in `LocalServer`
    gc.collect()  # an open socket would give a ResourceWarning, which fails the test
