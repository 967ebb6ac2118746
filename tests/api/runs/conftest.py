from collections.abc import AsyncIterator

import pytest
from aiohttp import ClientSession

import ritornello
from ritornello.testing import LocalServer
from tests.api.http.client import Client


@pytest.fixture
async def http(ritornello_server: LocalServer) -> AsyncIterator[Client]:
    """A client of the server with a clock for tests. It checks each answer."""
    async with ClientSession() as session:
        yield Client(session, ritornello_server.url, {})


@pytest.fixture
def app() -> ritornello.App:
    return ritornello.App()
