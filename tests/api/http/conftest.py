from collections.abc import AsyncIterator

import pytest
from aiohttp import ClientSession

from tests.api.servers import Running


@pytest.fixture
def running(node: Running) -> Running:
    return node


@pytest.fixture(name="client")
async def any_client(running: Running) -> AsyncIterator[ClientSession]:
    """A client that checks nothing."""
    async with ClientSession(running.url) as found:
        yield found
