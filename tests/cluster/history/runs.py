"""Ends runs on a node, and reads them from its history."""

from ritornello_cluster import Node
from ritornello_cluster.history.rows import Details, Query
from ritornello_state.limits import DAY_MS
from ritornello_state.operations import Append, Finish, New, SetPolicy
from ritornello_state.policy import History
from tests.support.waiting import until

THEME = 7


async def ask_for_history(node: Node, history: History = History.FULL) -> None:
    await node.submit(SetPolicy(THEME, (("history", history + 1),)))


async def end(node: Node, *chunks: bytes, theme: int = THEME) -> int:
    created = await node.submit(New(theme, None, b"call"))
    for one in chunks:
        await node.submit(Append(created.session_id, created.epoch, one))
    await node.submit(Finish(created.session_id, created.epoch, b"result", DAY_MS))
    return created.session_id


async def ended(node: Node) -> tuple[list[int], bool]:
    """The ids in a node's history, oldest first, and whether it has gaps."""
    await node.wait_until_ready()
    found = await node.history.read(lambda file: file.search(Query(limit=1000), 60))
    return [one.id for one in reversed(found.value.runs)], bool(found.gaps)


async def details(node: Node, session_id: int) -> Details | None:
    await node.wait_until_ready()
    found = await node.history.read(lambda file: file.read(session_id, now_ms=node.now_ms))
    return found.value.details


async def checkpoint(node: Node) -> None:
    index = node.machine.applied_index
    await until(lambda: node.replica.checkpoints.index >= index)
