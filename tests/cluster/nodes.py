"""Real nodes in the test's own loop, and their members and files."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from ritornello.testing.ports import free_ports
from ritornello_cluster import Address, Node, NodeSettings, Security
from ritornello_cluster.checkpoints import CheckpointSettings
from ritornello_cluster.consensus.member import ConsensusSettings
from ritornello_cluster.replica import ReplicaSettings
from ritornello_cluster.storage.journal_files import JournalSettings

JOURNAL = JournalSettings(segment_bytes=64 * 1024)
FAST = ReplicaSettings(
    consensus=ConsensusSettings(
        heartbeat_ms=50,
        election_timeout_min_ms=300,
        election_timeout_max_ms=600,
        quorum_timeout_ms=600,
    ),
    checkpoint=CheckpointSettings(interval_ms=200, log_bytes=20_000),
    lease_grace_ms=300,
    skips_ids=False,
)
SECRET = Security(secret=b"a secret of the tests")


def copies(directory: Path) -> list[str]:
    """Copies of the checkpoint that still exist, as files or open descriptors."""
    found = [str(one) for one in directory.iterdir()]
    for one in Path("/dev/fd").iterdir():
        try:
            found.append(str(one.readlink()))
        except FileNotFoundError:
            continue
    return [one for one in found if f"{directory}/state.db.copy-" in one]


def single_node(directory: Path) -> NodeSettings:
    return NodeSettings(directory, journal=JOURNAL, replica=FAST, tunes_collector=False)


def three_nodes(directory: Path) -> list[NodeSettings]:
    ports = enumerate(free_ports(3), 1)
    peers = {f"node-{number}": Address("127.0.0.1", port) for number, port in ports}
    return [
        NodeSettings(
            directory / name,
            node_id=name,
            bind=address,
            peers=peers,
            security=SECRET,
            journal=JOURNAL,
            replica=FAST,
            stop_timeout_ms=3_000,
            tunes_collector=False,
        )
        for name, address in peers.items()
    ]


@asynccontextmanager
async def started(settings: list[NodeSettings]) -> AsyncIterator[list[Node]]:
    """Nodes that may never become ready."""
    nodes = [Node(one) for one in settings]
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        yield nodes
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))


@asynccontextmanager
async def running(settings: list[NodeSettings]) -> AsyncIterator[list[Node]]:
    async with started(settings) as nodes:
        await asyncio.gather(*(node.wait_until_ready() for node in nodes))
        yield nodes


@asynccontextmanager
async def ready_node(settings: NodeSettings) -> AsyncIterator[Node]:
    async with Node(settings) as node:
        await node.wait_until_ready()
        yield node


def data_of(node: Node, key: bytes) -> bytes:
    """The data of an existing session of theme 7."""
    session = node.machine.session((7, key))
    assert session is not None
    return session.data


def all_voters(settings: list[NodeSettings]) -> dict[str, bool]:
    """The ids of all nodes, as voters."""
    return {one.node_id: True for one in settings}


def votes(node: Node) -> dict[str, bool]:
    """The ids of all members, and whether each has a vote."""
    return {one.node_id: one.is_voter for one in node.members()}


def of_level(settings: NodeSettings, level: int) -> NodeSettings:
    """Settings of a node that supports no higher level than `level`."""
    return replace(settings, replica=replace(settings.replica, level=level))


def one_more_node(settings: list[NodeSettings], name: str) -> NodeSettings:
    """Settings of an additional node, whose peers are itself and the existing nodes."""
    address = Address("127.0.0.1", *free_ports(1))
    first = settings[0]
    return replace(
        first,
        data_directory=first.data_directory.parent / name,
        node_id=name,
        bind=address,
        peers={**first.peers, name: address},
    )
