"""Nodes with a history of ended runs."""

from pathlib import Path

from ritornello_cluster import Node
from ritornello_cluster.history.rows import Query
from ritornello_cluster.offline.disk import read_node
from ritornello_state.operations import Finish, New, SetPolicy
from ritornello_state.policy import History
from tests.api.commands.disks import LONG, OLD, alone

THEME = 7


async def end(node: Node, *texts: str) -> list[int]:
    """End a session for each text, so that only the history has it. Returns their ids."""
    await node.submit(SetPolicy(THEME, (("history", History.FULL + 1),)))
    ids = []
    for text in texts:
        made = await node.submit(New(THEME, None, text.encode()))
        await node.submit(Finish(made.session_id, made.epoch, b"", 0))
        ids.append(made.session_id)
    return ids


async def ended(node: Node) -> tuple[dict[str, int], tuple]:
    """The ids of the ended sessions by their data, newest first, and the gaps."""

    def read(file):
        runs = [file.read(one.id, now_ms=0) for one in file.search(Query(limit=100)).runs]
        return {one.details.chunks[0].decode(): one.summary.id for one in runs}

    found = await node.history.read(read)
    return found.value, found.gaps


def node_in(directory: Path) -> Node:
    cluster_id = read_node(directory).identity.cluster_id if directory.exists() else OLD
    return Node(alone(directory, cluster_id, LONG))


async def history_in(directory: Path) -> tuple[list[str], tuple]:
    async with node_in(directory) as node:
        await node.wait_until_ready()
        runs, gaps = await ended(node)
    return list(runs), gaps
