"""Members that join, leave or lose their data, on real disks and a real network."""

import asyncio
import shutil
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from ritornello_cluster import (
    Address,
    MembersError,
    Node,
    NodeSettings,
    OperationError,
    RemovedError,
)
from ritornello_cluster.storage.disk import OsDirectory, make_directory
from ritornello_cluster.storage.errors import LaterLevelError
from ritornello_cluster.storage.journal_files import JournalFiles
from ritornello_cluster.storage.records import Identity
from ritornello_state.levels import LEVEL
from ritornello_state.operations import New
from tests.cluster.nodes import (
    FAST,
    all_voters,
    data_of,
    of_level,
    one_more_node,
    ready_node,
    running,
    single_node,
    started,
    three_nodes,
    votes,
)
from tests.support.waiting import until

pytestmark = pytest.mark.live


async def test_a_voter_that_starts_as_a_standby_is_no_other_cluster(tmp_path: Path, caplog) -> None:
    settings = three_nodes(tmp_path)
    last = settings[2]
    async with started(settings[:2]) as nodes:
        async with started([last]) as (voter,):
            await until(lambda: all(node.machine.members for node in (*nodes, voter)))
        shutil.rmtree(last.data_directory)
        async with started([replace(last, replica=replace(last.replica, is_standby=True))]) as odd:
            await until(lambda: "two nodes do not fit" in caplog.text)
            for node in (*nodes, *odd):
                assert not any(member.is_in_other_cluster for member in node.members())


async def test_a_new_cluster_waits_for_all_its_nodes(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    async with started(settings[:2]) as early:
        await until(lambda: early[0].status().peers.get("node-2", False))
        await asyncio.sleep(1.5)  # longer than an election takes
        for node in early:
            assert node.leader is None
            assert "node-3 cannot be reached" in node.replica.outage.reason
        async with ready_node(settings[2]) as last:
            assert votes(last) == all_voters(settings)


async def test_a_node_that_was_removed_while_it_was_down_says_so(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    async with running(settings) as nodes:
        fourth = one_more_node(settings, "node-4")
        await nodes[0].add_member("node-4", fourth.peers["node-4"])
        async with ready_node(fourth) as last:
            await until(lambda: votes(last).get("node-4", False))
        await nodes[0].remove_member("node-4")
        async with Node(fourth) as again:
            await until(lambda: "this node was removed" in again.replica.outage.reason)


async def test_a_node_joins_and_leaves(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    new = one_more_node(settings, "node-4")
    async with running(settings) as nodes:
        await nodes[0].submit(New(7, b"a", b"kept"))
        async with Node(new) as joining:
            await nodes[1].add_member("node-4", new.peers["node-4"])
            await until(lambda: votes(joining).get("node-4", False))
            await joining.wait_until_ready()
            assert data_of(joining, b"a") == b"kept"
            await joining.submit(New(7, b"c"))
            await nodes[2].remove_member("node-4")
            async with asyncio.timeout(60):
                assert isinstance(await joining.failure(), RemovedError)
            # The removed node is still connected, but cannot become the leader.
            assert await next(node for node in nodes if node.is_leader).transfer()
        assert votes(nodes[0]) == all_voters(settings)
        await nodes[0].submit(New(7, b"b"))
        await until(lambda: "node-4" not in nodes[0].machine.proposers())


async def test_a_cluster_grows_from_one_node_to_three_and_shrinks_again(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    first = replace(settings[0], peers={"node-1": settings[0].peers["node-1"]})
    async with Node(first) as node:
        await node.submit(New(7, b"a", b"kept"))
        for one in settings[1:]:
            await node.add_member(one.node_id, one.peers[one.node_id])
        async with running(settings[1:]) as others:
            await until(lambda: votes(node) == all_voters(settings))
            assert all(one.machine.session((7, b"a")) for one in others)
            for one in settings[:0:-1]:
                await node.remove_member(one.node_id)
        await node.submit(New(7, b"b"))
        assert list(votes(node)) == ["node-1"]


async def test_a_node_with_a_new_address_logs_how_to_tell_the_others(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = (one.peers["node-1"] for one in (three_nodes(tmp_path)[0], three_nodes(tmp_path)[0]))
    for place, is_told in ((old, False), (old, False), (new, True)):
        async with Node(replace(single_node(tmp_path / "node"), peers={"node-1": place})) as node:
            await node.wait_until_ready()
        assert (f"ritornello members add node-1 {new}" in caplog.text) == is_told


async def test_the_leader_can_be_removed(tmp_path: Path) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        leader = next(node for node in nodes if node.is_leader)
        await leader.remove_member(leader.settings.node_id)
        async with asyncio.timeout(60):
            assert isinstance(await leader.failure(), RemovedError)
        others = [node for node in nodes if node is not leader]
        await others[0].submit(New(7, b"a"))
        assert len(votes(others[0])) == 2
        await others[0].remove_member(others[1].settings.node_id)
        with pytest.raises(MembersError, match="last member"):
            await others[0].remove_member(others[0].settings.node_id)
        with pytest.raises(MembersError, match="not a member"):
            await others[0].remove_member("node-9")


async def test_a_dead_member_is_forgotten_when_it_is_removed(tmp_path: Path) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        await nodes[2].submit(New(7, b"a"))
        await nodes[2].stop()
        await nodes[0].remove_member("node-3")
        await until(lambda: "node-3" not in nodes[0].machine.proposers())
        assert list(nodes[0].status().peers) == ["node-2"]


@pytest.mark.quick
async def test_an_emptied_disk_has_no_vote_until_it_has_caught_up(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    async with running(settings) as nodes:
        await nodes[0].submit(New(7, b"a", b"kept"))
    shutil.rmtree(settings[1].data_directory)
    shutil.rmtree(settings[2].data_directory)
    nodes = [Node(one) for one in settings]
    await asyncio.gather(*(node.start() for node in nodes))
    try:
        await until(lambda: "node-2, node-3 cannot vote" in nodes[0].replica.outage.reason)
        assert "run `ritornello-server recover`" in nodes[0].replica.outage.reason
        assert {node.leader for node in nodes} == {None}
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))


async def test_a_node_with_a_new_disk_recovers_by_itself(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    new = one_more_node(settings, "node-4")
    async with running(settings) as nodes, Node(new):
        await nodes[0].submit(New(7, b"a", b"kept"))
        await nodes[0].add_member("node-4", new.peers["node-4"])
        await until(lambda: votes(nodes[0])["node-4"])
        assert await nodes[0].transfer("node-4")  # node-4 is not in the settings of the other nodes
        await nodes[2].stop()
        shutil.rmtree(settings[2].data_directory)
        async with ready_node(settings[2]) as again:
            await until(lambda: votes(again) == all_voters([*settings, new]))
            assert data_of(again, b"a") == b"kept"


async def test_nodes_that_are_only_in_the_settings_make_no_majority(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    async with running(settings) as nodes:
        await nodes[0].submit(New(7, b"a"))
    named = dict(settings[0].peers)
    for name in ("node-4", "node-5"):
        named[name] = one_more_node(settings, name).peers[name]
    three_of_five = [
        replace(settings[0], peers=named),
        *(
            replace(one_more_node(settings, name), bind=named[name], peers=named)
            for name in list(named)[3:]
        ),
    ]
    async with started(three_of_five) as nodes:
        with pytest.raises(OperationError):
            await nodes[0].submit(New(7, b"b"), timeout_ms=1_500)
        assert {node.leader for node in nodes} == {None}
    async with running(settings[1:]) as others:  # node-2 and node-3 are a majority of the members
        await others[0].submit(New(7, b"b"))


def make_older(settings: list[NodeSettings]) -> None:
    """Create journals without disk ids, as an earlier release did."""
    for one in settings:
        make_directory(str(one.data_directory / "journal"))
        with OsDirectory(str(one.data_directory / "journal")) as directory:
            identity = Identity(one.cluster_id, one.node_id)
            JournalFiles.open(directory, identity, one.journal)[0].close()


async def test_a_cluster_without_a_list_of_members_waits_for_all_nodes(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    make_older(settings[:2])  # the third node has lost its disk
    async with Node(settings[0]) as first, Node(settings[1]):
        await until(lambda: first.leader and "node-3 cannot be" in first.replica.outage.reason)
        assert not first.replica.is_ready
        with pytest.raises(MembersError, match="must be migrated to level 15, but node-3 cannot"):
            await first.remove_member("node-3")

        async with running(settings[2:]) as (last,):
            await until(lambda: votes(last) == all_voters(settings))
            assert all(one.address for one in last.members())
            await last.submit(New(7, b"b"))


async def test_an_earlier_release_cannot_open_data_of_a_later_level(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await node.wait_until_ready()
    with pytest.raises(LaterLevelError, match="start a later release"):
        await Node(of_level(single_node(tmp_path), LEVEL - 1)).start()


async def test_the_level_is_raised_when_all_members_run_the_later_release(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    fast = replace(FAST, agreement_ms=200)
    settings = [replace(one, replica=fast) for one in three_nodes(tmp_path)]
    later = [of_level(one, LEVEL + 1) for one in settings]
    older = settings[2]
    async with running([*later[:2], older]) as nodes:
        await nodes[0].submit(New(7, b"a"))
        assert {node.status().level for node in nodes} == {LEVEL}
        await nodes[2].stop()
        async with Node(later[2]) as last:
            await until(lambda: last.status().level == LEVEL + 1)
    assert caplog.text.count("earlier releases can no longer open its data") == 1
    with pytest.raises(LaterLevelError):
        await Node(older).start()


async def test_a_single_node_starts_even_if_its_port_is_taken(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = Address(*taken.getsockname())
        settings = replace(single_node(tmp_path), bind=address, peers={"node-1": address})
        async with Node(settings) as node:
            await node.submit(New(7))
    assert "no other node can join node-1: cannot listen" in caplog.text
