"""A client never takes something of another cluster for its own."""

import asyncio
import shutil
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from random import Random

import pytest

from ritornello import Client, Options
from ritornello.errors import LeaseLost, SessionNotFound
from ritornello.testing.ports import free_ports
from ritornello_cluster import Address
from tests.api.commands.disks import run
from tests.api.servers import HTTP, REPLICA, one_node, running, server
from tests.sdk.proxy import proxy

pytestmark = pytest.mark.live

OPTIONS = Options(backoff_max_s=0.1, timeout_s=60, prefer="any")


async def test_held_sessions_are_given_up_at_another_cluster(tmp_path, caplog):
    """The ids of these clusters repeat, as they do below level 11."""
    async with server(tmp_path / "one") as one, server(tmp_path / "two") as two:
        async with proxy(one.port) as balancer, Client(two.url) as stranger:
            async with Client(f"127.0.0.1:{balancer.port}", options=OPTIONS) as client:
                own, other = await client.new("pack", "own"), await stranger.new("pack", "other")
                assert (own.id, own.epoch) == (other.id, other.epoch)
                balancer.target = two.port
                balancer.drop()
                with pytest.raises(LeaseLost, match="another cluster"):
                    await own.append("!")
                await client.new("pack", "the client goes on", after=0)
            await other.append(" still")
            assert (await stranger.get(other.id)).data == b"other still"
        for node in (one, two):
            assert node.front.gateway.cluster_id in caplog.text


class Place:
    """An address, at which one cluster after another runs."""

    def __init__(self, directory, port, *, skips_ids):
        http = replace(HTTP, bind=Address("127.0.0.1", port))
        self.settings = one_node(
            directory, http=http, replica=replace(REPLICA, skips_ids=skips_ids)
        )
        self.directory = self.settings.node.data_directory
        self.url = f"http://127.0.0.1:{port}"
        self.stack = AsyncExitStack()

    async def start(self, strangers):
        """Start the node. A stranger then holds some sessions."""
        await self.stack.enter_async_context(running([self.settings]))
        stranger = await self.stack.enter_async_context(Client(self.url, options=OPTIONS))
        for _ in range(strangers):
            other = await stranger.new("pack", "other")
            self.stack.push_async_callback(is_untouched, stranger, other)

    async def command(self, *words):
        result = await asyncio.to_thread(run, *words, "--data-directory", self.directory)
        assert result.exit_code == 0, result.output


async def is_untouched(stranger, session):
    await session.touch()
    assert (await stranger.get(session.id)).data == b"other"


@pytest.mark.dear
@pytest.mark.parametrize(("seed", "skips_ids"), [(1, True), (2, False)])
async def test_failovers_new_clusters_and_restores(tmp_path, seed, skips_ids):
    """If ids repeat, only held sessions are safe. Otherwise, each use of an id is."""
    chance, backup = Random(seed), tmp_path / "backup.db"
    places = [Place(tmp_path / str(port), port, skips_ids=skips_ids) for port in free_ports(2)]
    own = {}
    async with AsyncExitStack() as stack:
        for place in places:
            stack.push_async_callback(place.stack.aclose)
        client = Client([one.url for one in places], options=OPTIONS)
        await stack.enter_async_context(client)
        place = places[0]
        await place.start(strangers=0)
        for turn, event in enumerate(chance.sample(["failover", "anew", "restore"] * 3, 9)):
            own[f"own {turn}"] = await client.new("pack", f"own {turn}")
            await place.stack.aclose()
            if not backup.exists():
                await place.command("backup", "--uncommitted", "--output", backup)
            if event == "failover":
                place = places[place is places[0]]
            else:
                shutil.rmtree(place.directory)
                node = replace(place.settings.node, cluster_id="restored")
                place.settings = replace(place.settings, node=node)
            if event == "restore":
                await place.command("restore", "--from", backup, "--cluster-id", "restored")
            await place.start(strangers=chance.randint(1, 3))
            for text, session in own.items():
                with suppress(LeaseLost):
                    await session.append("!")
                if skips_ids:
                    with suppress(SessionNotFound):
                        assert (await client.get(session.id)).data.rstrip(b"!") == text.encode()
