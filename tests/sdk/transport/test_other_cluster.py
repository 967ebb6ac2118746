"""A client never takes something of another cluster for its own."""

import asyncio
from contextlib import aclosing, asynccontextmanager, suppress
from random import Random

import pytest

from ritornello import Client, Options, limits
from ritornello.errors import DeadlineExceeded, LeaseLost, RitornelloError, SessionNotFound
from ritornello.testing.ports import free_ports
from ritornello.transport import rest
from ritornello.transport.cluster_pinning import PinnedCluster
from tests.api.servers import server
from tests.sdk.proxy import proxy
from tests.support.moves import Move, Place, command, moves, seeds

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


@pytest.mark.parametrize("prefer", ["any", "leader", "nearest"])
async def test_a_new_client_refuses_two_clusters(tmp_path, monkeypatch, prefer):
    monkeypatch.setattr(rest, "_IDENTIFY_S", 60)
    options = Options(backoff_max_s=0.1, timeout_s=60, prefer=prefer)
    async with (
        server(tmp_path / "one") as one,
        server(tmp_path / "two") as two,
        proxy(two.port) as second,
        Client(f"{one.url},127.0.0.1:{second.port}", options=options) as client,
    ):
        with pytest.raises(RitornelloError, match="list the nodes of only one"):
            await client.new("pack", key="k", after=0)
        with pytest.raises(RitornelloError, match="list the nodes of only one"):
            await client.set_policy("pack", max_attempts=3)

        second.target = one.port
        second.drop()
        assert (await client.new("pack", key="k", after=0)).created


@pytest.mark.parametrize("prefer", ["any", "leader", "nearest"])
async def test_a_client_stays_if_a_second_cluster_appears(tmp_path, caplog, monkeypatch, prefer):
    monkeypatch.setattr(limits, "STAY_S", 600)
    options = Options(backoff_max_s=0.1, timeout_s=60, prefer=prefer)
    async with (
        server(tmp_path / "one") as one,
        server(tmp_path / "two") as two,
        proxy(one.port) as to_own,
        proxy(free_ports(1)[0]) as to_two,
        Client(f"127.0.0.1:{to_own.port},127.0.0.1:{to_two.port}", options=options) as client,
    ):
        stored = await client.new("pack", "own", after=0)
        own_id = one.front.gateway.cluster_id
        own_port = to_own.target
        to_two.target = two.port

        # During an outage, neither frames nor HTTP go to the other cluster.
        (to_own.target,) = free_ports(1)
        to_own.drop()
        with pytest.raises(DeadlineExceeded):
            await client.new("pack", after=0, timeout=0.5)
        with pytest.raises(DeadlineExceeded):
            await client.cluster(timeout=0.5)
        to_own.target = own_port
        assert (await client.get(stored.id)).data == b"own"

        # When the time is up, the client still tries its own cluster first.
        monkeypatch.setattr(limits, "STAY_S", 0)
        to_own.drop()
        assert (await client.get(stored.id)).data == b"own"

        # The client leaves a cluster that stays away.
        (to_own.target,) = free_ports(1)
        to_own.drop()
        await client.new("pack", after=0)
        assert (await client.cluster()).id != own_id
    assert caplog.text.count("different clusters") == 1


def test_a_restore_at_the_same_addresses_is_not_two_clusters(caplog):
    home = PinnedCluster()
    home.admit("a", "old")
    home.learn("b", "old")
    home.admit("a", "new")
    assert "different clusters" not in caplog.text

    home.learn("b", "old")
    assert "different clusters" in caplog.text


async def test_events_of_another_cluster_begin_with_a_resync(tmp_path):
    async with (
        server(tmp_path / "one") as one,
        server(tmp_path / "two") as two,
        proxy(one.port) as balancer,
        Client(two.url) as stranger,
        Client(f"127.0.0.1:{balancer.port}", options=OPTIONS) as client,
        aclosing(client.events(kinds=["created"])) as events,
    ):
        first = asyncio.ensure_future(anext(events))
        while not first.done():
            await client.new("pack", after=0)
        for _ in range(first.result().log_index + 20):  # that log has the stream's place too
            await stranger.new("other", after=0)
        balancer.target = two.port
        balancer.drop()
        later = (one async for one in events if one.theme != first.result().theme)
        assert (await anext(later)).kind == "resync"


@asynccontextmanager
async def stranger_at(place, count):
    """Hold some sessions. Other clients must leave them unchanged."""
    async with Client(place.url, options=OPTIONS) as stranger:
        others = [await stranger.new("pack", "other") for _ in range(count)]
        yield
        for other in others:
            await other.touch()
            assert (await stranger.get(other.id)).data == b"other"


async def bring_about(event, places, backup):
    """Afterwards, the first of the places is the one to use."""
    place = places[0]
    if event == "failover":
        places.reverse()
    elif isinstance(event, Move):
        await place.make(event)
    else:
        await place.stop()
        if event == "anew":
            place.begin_anew()
        else:
            await place.restore(backup)
        await place.start()


@seeds(4)
async def test_a_client_outlives_moves_failovers_and_new_clusters(tmp_path, caplog, seed):
    """No held session, and no use of an id, reaches a session of another cluster."""
    chance, backup = Random(seed), tmp_path / "backup.db"
    events, own = moves(chance), {}
    for event in ("anew", "first backup", "failover"):
        index = chance.randint(0, len(events))
        events[index:index] = [event, event]  # two clusters that begin alike, or there and back
    async with (
        Place(tmp_path / "one", chance) as one,
        Place(tmp_path / "two", chance) as two,
        proxy(one.running.port) as balancer,
        Client(f"127.0.0.1:{balancer.port}", options=OPTIONS) as client,
    ):
        places, (closed,) = [one, two], free_ports(1)
        await command("backup", "--url", one.url, "--output", backup)
        for turn, event in enumerate(events):
            text, directory = f"own {turn}", places[0].directory
            own[text] = await client.new("pack", text)
            caplog.clear()
            balancer.target = closed  # until the stranger is there
            await bring_about(event, places, backup)
            async with stranger_at(places[0], chance.randint(1, 4)):
                balancer.target = places[0].running.port
                balancer.drop()
                for session in own.values():
                    with suppress(LeaseLost):
                        await session.append("!")
                for text, session in own.items():
                    with suppress(SessionNotFound):
                        assert (await client.get(session.id)).data.rstrip(b"!") == text.encode()
            if places[0].directory == directory:
                assert "another cluster" not in caplog.text
