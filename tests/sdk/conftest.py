"""Clients and clusters for the tests of the SDK."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import uvloop

import ritornello
import ritornello.sync
from benchmarks.postgres import Postgres
from tests.api.servers import Running, cluster_of_three, in_a_thread, server
from tests.support.postgres import new_database, serving


def pytest_asyncio_loop_factories(
    config: pytest.Config,  # noqa: ARG001 - the hook's signature
    item: pytest.Item,  # noqa: ARG001
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Running]:
    """A cluster with one node."""
    async with server(tmp_path) as running:
        yield running


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[Running]]:
    """A cluster with three nodes."""
    async with cluster_of_three(tmp_path) as running:
        yield running


@pytest.fixture
async def client(node: Running) -> AsyncIterator[ritornello.Client]:
    async with ritornello.Client(node.url) as found:
        yield found


@pytest.fixture
def sync_node(tmp_path: Path) -> Iterator[Running]:
    """A cluster with one node, for tests without an event loop."""
    with in_a_thread(server(tmp_path)) as running:
        yield running


@pytest.fixture
def sync_client(sync_node: Running) -> Iterator[ritornello.sync.Client]:
    with ritornello.sync.Client(sync_node.url) as found:
        yield found


@pytest.fixture
def _at_noon(ritornello_server) -> None:
    """Move the clock to noon on a Monday, so that no cron time or change of clocks is near."""
    now = datetime.now(UTC)
    monday = now + timedelta(days=7 - now.weekday())
    ritornello_server.clock.advance(monday.replace(hour=12, minute=0, second=0) - now)


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[Postgres]:
    with serving() as running:
        yield running


@pytest.fixture
def postgres(postgres_server: Postgres) -> Postgres:
    """A running PostgreSQL, which the test may kill and restart."""
    postgres_server.start()
    return postgres_server


@pytest.fixture
def postgres_database(postgres: Postgres) -> str:
    """The name of an empty database."""
    return new_database(postgres)
