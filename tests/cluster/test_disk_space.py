"""While a majority lacks disk space, new data is refused, but nothing else."""

from pathlib import Path

import pytest

from ritornello_cluster import Node
from ritornello_cluster.disk_space import refusal_for
from ritornello_cluster.failures import OperationError
from ritornello_cluster.peer_status import PeerStatus
from ritornello_cluster.storage.space import Shortage, Space
from ritornello_state.operations import (
    Acquire,
    Append,
    Idempotent,
    New,
    Operation,
    Remove,
    Replace,
    Send,
    Store,
    Txn,
)
from tests.cluster.nodes import single_node
from tests.support.waiting import until

MIB = 1 << 20
VOTERS = ("node-1", "node-2", "node-3")
NOTHING, SESSIONS, ALL = Shortage


def peer_statuses(*shortages: int | None) -> dict[str, PeerStatus]:
    """The voters' disk space conditions. A shortage of None means that a voter is unreachable."""
    return {
        voter: PeerStatus(disk_free_bytes=5 * MIB, shortage=shortage)
        for voter, shortage in zip(VOTERS, shortages, strict=False)
        if shortage is not None
    }


@pytest.mark.parametrize(
    ("shortages", "refused"),
    [
        ((NOTHING, NOTHING, NOTHING), NOTHING),
        ((NOTHING, NOTHING, ALL), NOTHING),  # the other two voters are a majority
        ((NOTHING, NOTHING, None), NOTHING),
        ((NOTHING, SESSIONS, ALL), SESSIONS),
        ((NOTHING, SESSIONS, None), SESSIONS),
        ((SESSIONS, ALL, ALL), ALL),
        ((ALL, None, None), NOTHING),  # without a majority, there is no leader that could refuse
    ],
)
def test_a_majority_with_space_is_enough(
    shortages: tuple[Shortage | None, ...], refused: Shortage
) -> None:
    failure = refusal_for(VOTERS, peer_statuses(*shortages))
    if refused is NOTHING:
        assert failure is None
    else:
        assert failure is not None
        assert failure.is_for_all == (refused is ALL)
        assert failure.retryable


def test_a_refusal_names_the_nodes_that_lack_space() -> None:
    failure = refusal_for(VOTERS, peer_statuses(SESSIONS, NOTHING, ALL))
    assert "the disk of node-1 (5 MiB free) and node-3 (5 MiB free): enlarge" in str(failure)


@pytest.mark.parametrize(
    ("free_mib", "fixed_mib", "growth_mib", "reusable_mib", "found"),
    [
        (500, 10, 10, 0, NOTHING),
        (240, 10, 10, 0, SESSIONS),  # less than a quarter of the disk is free
        (120, 10, 10, 0, ALL),
        (120, 10, 10, 400, NOTHING),  # removed sessions have left free pages in the file
        (15, 10, 10, 400, SESSIONS),  # a rollback journal needs free disk space, not free pages
        (9, 10, 10, 400, ALL),
        (500, 200, 100, 0, SESSIONS),
        (250, 200, 100, 0, ALL),
    ],
)
def test_the_reserve_follows_from_what_the_next_checkpoint_needs(
    tmp_path: Path,
    free_mib: int,
    fixed_mib: int,
    growth_mib: int,
    reusable_mib: int,
    found: Shortage,
) -> None:
    space = Space(tmp_path)
    space.total_bytes, space.free_bytes = 1000 * MIB, free_mib * MIB
    assert space.shortage(fixed_mib * MIB, growth_mib * MIB, reusable_mib * MIB) is found


async def refusals(node: Node, *operations: Operation) -> list[str]:
    """Submit operations. Returns the names of the operations refused for lack of space."""
    found = []
    for operation in operations:
        try:
            await node.submit(operation)
        except OperationError as error:
            if getattr(error.failure, "limit", "") == "disk_bytes":
                found.append(type(operation).__name__)
    return found


@pytest.mark.live
async def test_sessions_can_be_worked_on_while_new_ones_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = NOTHING
    monkeypatch.setattr(Space, "shortage", lambda *_: found)
    async with Node(single_node(tmp_path)) as node:
        queue = node.replica.queue
        made = await node.submit(New(7, b"a", consumer=b"me"))
        held, new = ((7, b"a"), made.epoch), New(7, b"b")

        found = SESSIONS
        await until(lambda: queue.no_room is not None)
        assert await refusals(
            node,
            *(new, Idempotent(b"key", 1000, new), Txn((Append(*held, b"1"), new))),
            *(Send((7, b"a"), "", b"hello"), Append(*held, b"2"), Replace(*held, b"3")),
        ) == ["New", "Idempotent", "Txn", "Send"]
        assert node.machine.session((7, b"a")).data == b"3"

        found = ALL
        await until(lambda: queue.no_room is not None and queue.no_room.is_for_all)
        refused = await refusals(node, new, Append(*held, b"4"), Replace(*held, b"5"))
        assert refused == ["New", "Append", "Replace"]
        await node.submit(Store(*held, 0))
        ((acquired,),) = [await node.submit(Acquire((7,), consumer=b"me"))]
        await node.submit(Remove(acquired.session_id, acquired.epoch))

        found = NOTHING
        await until(lambda: queue.no_room is None)
        await node.submit(new)
