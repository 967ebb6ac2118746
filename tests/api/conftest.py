"""Servers and clients for the front end's tests, which run on uvloop, as the server does."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path

import pytest
import uvloop
from aiohttp import ClientSession

from ritornello.testing import LocalServer
from tests.api.http.client import Client, client
from tests.api.servers import Running, cluster_of_three, server
from tests.api.websocket import clients


def pytest_asyncio_loop_factories(
    config: pytest.Config,  # noqa: ARG001 - the hook's signature
    item: pytest.Item,  # noqa: ARG001
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Running]:
    """A single node."""
    async with server(tmp_path) as found:
        yield found


@pytest.fixture
async def caller(node: Running) -> AsyncIterator[Client]:
    """A client that checks each answer."""
    async with client(node) as found:
        yield found


@pytest.fixture
async def http(ritornello_server: LocalServer) -> AsyncIterator[Client]:
    """A client of the server with a clock for tests. It checks each answer."""
    async with ClientSession() as session:
        yield Client(session, ritornello_server.url, {})


@pytest.fixture
async def ws(node: Running) -> AsyncIterator[clients.Client]:
    async with clients.connect(node) as found:
        yield found


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[Running]]:
    """A cluster of three."""
    async with cluster_of_three(tmp_path) as found:
        yield found


@pytest.fixture
async def callers(nodes: list[Running]) -> AsyncIterator[list[Client]]:
    """A client for each of the three nodes."""
    async with client(nodes[0]) as first, client(nodes[1]) as second, client(nodes[2]) as third:
        yield [first, second, third]
