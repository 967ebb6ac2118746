"""A busy node refuses new work, but not operations that end sessions or renew leases."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from ritornello_cluster import Node, OperationError
from ritornello_cluster.double_queue import QueueSettings
from ritornello_state import Created, Operation
from ritornello_state.operations import Await, Claim, Finish, Idempotent, New
from tests.cluster.nodes import FAST, single_node

pytestmark = pytest.mark.live


@pytest.mark.parametrize(
    "operation",
    [Finish(1, 1), Await(1, 1, 0), Claim(1, 1, b"b"), Idempotent(b"key", 1000, Finish(1, 1))],
    ids=lambda one: type(one).__name__,
)
async def test_a_full_intake_takes_operations_that_end_sessions_or_renew_leases(
    tmp_path: Path, operation: Operation
) -> None:
    queue = QueueSettings(intake_operations=1, ending_reserve=2)
    async with Node(replace(single_node(tmp_path), replica=replace(FAST, queue=queue))) as node:
        assert isinstance(await node.submit(New(7)), Created)
        results = await asyncio.gather(
            node.submit(New(7)), node.submit(New(7)), node.submit(operation), return_exceptions=True
        )
    assert [isinstance(one, OperationError) for one in results] == [False, True, False], results
