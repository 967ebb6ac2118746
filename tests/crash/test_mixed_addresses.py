"""Nodes of this release and of earlier ones connect, also if one has a wrong address."""

import asyncio
from pathlib import Path

import pytest

from tests.crash.processes import NAMES, PORT, Cluster, Server
from tests.crash.test_upgrades import FIRST, source

pytestmark = pytest.mark.needs("history")

# These releases refuse calls from larger ids. Only the last makes such a call, after 3 s alone.
LAST = "d4861e5"
EARLIER = [FIRST, "c0b5290", LAST]


@pytest.fixture(scope="module")
def earlier(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return source(request.param, tmp_path_factory.mktemp("earlier"))


def mislead(server: Server, peer: Server) -> None:
    """Give a node an address of its peer at which nothing listens."""
    host, _ = server.arguments.peers[peer.name]
    server.arguments.peers[peer.name] = (host, PORT + len(NAMES))


async def peers_of(server: Server) -> list[str]:
    status = await server.request("status")
    return sorted(peer for peer, is_connected in status["peers"].items() if is_connected)


async def wait_connected(server: Server, *peers: Server) -> None:
    async with asyncio.timeout(60):
        while not {one.name for one in peers} <= set(await peers_of(server)):  # noqa: ASYNC110
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("earlier", EARLIER, indirect=True)
async def test_the_smaller_id_connects_to_the_larger(directory: Path, earlier: Path) -> None:
    async with Cluster(directory) as cluster:
        smaller, new, larger = cluster
        smaller.root = larger.root = earlier
        mislead(larger, new)
        await cluster.start()
        await wait_connected(new, smaller, larger)
        await asyncio.sleep(0.5)  # for more calls, if there are any
        assert await peers_of(new) == [smaller.name, larger.name]
        assert (await new.request("transport"))["connections"] == 2


@pytest.mark.parametrize("earlier", [LAST], indirect=True)
async def test_the_call_of_an_earlier_release_is_accepted(directory: Path, earlier: Path) -> None:
    async with Cluster(directory) as cluster:
        new, old, _ = cluster
        old.root = earlier
        mislead(new, old)
        for server in (new, old):
            await server.start()
            await server.wait_started()
        await wait_connected(new, old)
        await wait_connected(old, new)


@pytest.mark.parametrize("earlier", [FIRST, LAST], indirect=True)
async def test_calls_that_an_earlier_release_refuses_do_no_harm(
    directory: Path, earlier: Path
) -> None:
    async with Cluster(directory) as cluster:
        old, unreached, reached = cluster
        old.root = earlier
        mislead(old, unreached)
        await old.start()
        await old.wait_started()
        await cluster.start()
        await wait_connected(reached, old, unreached)
        async with asyncio.timeout(60):
            while (await unreached.request("transport"))["refused_by_peer"] < 8:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert await peers_of(old) == [reached.name]
        assert old.log.read_text().count("refused_direction") in {1, 2}  # one in 10 s
        assert (await reached.request("transport"))["connections"] == 2
        assert "it runs an earlier release, and must open" in unreached.log.read_text()


@pytest.mark.parametrize("earlier", [LAST], indirect=True)
async def test_the_first_upgraded_node_waits_for_all_others(directory: Path, earlier: Path) -> None:
    async with Cluster(directory) as cluster:
        far, near, new = cluster
        far.root = near.root = earlier
        await cluster.start()
        await cluster.wait_caught_up(new)
        await new.stop()
        await far.stop()  # the others cannot tell that from a wrong address
        await new.start()
        await new.wait_started()
        await cluster.wait_caught_up(new)
        assert (await new.request("startup"))["awaited"] == [far.name]
