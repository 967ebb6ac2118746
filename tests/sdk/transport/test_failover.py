"""Workers on a cluster of real processes, of which some die, hang or are restarted.

No session is lost or has two holders at once, acknowledged appends are kept, and handlers get only
the errors that the documentation names.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from ritornello import Client, Options
from ritornello_api.dev import LocalCluster
from tests.api.processes import processes
from tests.api.servers import Running, cluster_of_three
from tests.sdk.fleet import Fleet
from tests.sdk.proxy import proxy
from tests.sdk.transport.nodes import kill
from tests.support.waiting import until

pytestmark = pytest.mark.live


SESSIONS = 200
HEALTHY_S = 1.0  # time before the fault


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    async with processes(tmp_path, 3) as (found, *_):
        yield found


async def pause(cluster: LocalCluster, name: str) -> None:
    cluster.pause(name)
    await asyncio.sleep(6)
    cluster.resume(name)


async def kill_the_leader(client: Client, _: Fleet, cluster: LocalCluster) -> None:
    await kill(cluster, (await client.cluster()).leader)


async def kill_the_node_of_a_client(client: Client, _: Fleet, cluster: LocalCluster) -> None:
    await kill(cluster, client.node)


async def kill_the_node_of_a_worker(_: Client, fleet: Fleet, cluster: LocalCluster) -> None:
    await kill(cluster, fleet.workers[0].node)


async def pause_the_node_of_a_worker(_: Client, fleet: Fleet, cluster: LocalCluster) -> None:
    await pause(cluster, fleet.workers[0].node)


async def pause_the_leader(client: Client, _: Fleet, cluster: LocalCluster) -> None:
    await pause(cluster, (await client.cluster()).leader)


async def restart_nodes_one_by_one(_client: Client, _: Fleet, cluster: LocalCluster) -> None:
    for name in cluster.nodes:
        assert await cluster.stop_node(name) == 0
        await cluster.restart(name)
        await cluster.wait_until_ready(name)


Fault = Callable[[Client, Fleet, LocalCluster], Awaitable[None]]


@pytest.mark.first
@pytest.mark.parametrize(
    "faults",
    [
        (kill_the_leader, restart_nodes_one_by_one),
        pytest.param((kill_the_node_of_a_client,), marks=pytest.mark.long),
        pytest.param((kill_the_node_of_a_worker,), marks=pytest.mark.long),
        pytest.param((pause_the_leader,), marks=pytest.mark.long),
        pytest.param((pause_the_node_of_a_worker,), marks=pytest.mark.long),
    ],
    ids=lambda some: " ".join(one.__name__ for one in some),
)
async def test_a_fleet_survives_faults(cluster: LocalCluster, faults: tuple[Fault, ...]) -> None:
    for fault in faults:
        fleet = Fleet(cluster.urls, sessions=SESSIONS)

        async def inject(client: Client, fault: Fault = fault, fleet: Fleet = fleet) -> None:
            # On a busy machine, connecting can take longer than HEALTHY_S.
            await until(lambda: fleet.workers and fleet.workers[0].node)
            await asyncio.sleep(HEALTHY_S)
            await fault(client, fleet, cluster)

        options = Options(prefer="any", silence_s=2.0)  # the workers are at the leader
        async with Client(cluster.urls, options=options) as client:
            await fleet.run(client, asyncio.ensure_future(inject(client)))
        assert fleet.attempts >= SESSIONS
        if fault is restart_nodes_one_by_one:
            assert fleet.losses == 0, "held sessions move to another node before their node stops"


async def test_a_fleet_survives_dropped_connections(cluster: LocalCluster) -> None:
    async with AsyncExitStack() as stack:
        proxies = [
            await stack.enter_async_context(proxy(one.http_port)) for one in cluster.nodes.values()
        ]
        urls = [f"http://127.0.0.1:{one.port}" for one in proxies]
        fleet = Fleet(urls, sessions=SESSIONS)

        async def drop() -> None:
            for _ in range(20):
                await asyncio.sleep(0.2)
                for one in proxies:
                    one.drop()

        async with Client(urls, options=Options(silence_s=2.0)) as client:
            await fleet.run(client, asyncio.ensure_future(drop()))
    assert fleet.losses == 0


def cut_off(node: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    """Drop all traffic between this node and the other members."""
    inside = node.front.gateway._node
    monkeypatch.setattr(inside, "on_payload", lambda *_: None)
    monkeypatch.setattr(inside._transport, "send", lambda *_: True)


async def test_clients_leave_an_isolated_node_if_they_know_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = Options(prefer="leader", follow_s=60)
    async with AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(cluster_of_three(tmp_path))
        urls = [one.url for one in nodes]
        busy, idle = [await stack.enter_async_context(Client(urls, options=options)) for _ in "ab"]
        session = await stack.enter_async_context(busy.new(7, b"a"))
        await idle.new(7, after=60)
        (isolated,) = [one for one in nodes if one.node_id == busy.node]
        assert idle.node == isolated.node_id
        pinned = await stack.enter_async_context(Client(isolated.url))
        await pinned.new(7, after=60)
        cut_off(isolated, monkeypatch)
        await until(lambda: isolated.node_id not in {busy.node, idle.node}, 8)
        assert await session.append(b"b") == 2
        assert session.epoch == 1
        creating = asyncio.ensure_future(pinned.new(7, after=60))
        await asyncio.sleep(0.5)
        assert not creating.done()
        monkeypatch.undo()
        await creating
        await session.remove()
