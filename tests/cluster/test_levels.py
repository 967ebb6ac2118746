"""A cluster keeps its level while a member holds it."""

import asyncio
from dataclasses import replace

import pytest

from ritornello_state.levels import LEVEL
from ritornello_state.operations import New
from tests.cluster.nodes import FAST, of_level, running, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.live


AGREEMENT_S = 0.2


def settings_of(directory, **more):
    """Three nodes whose cluster gets a new level quickly."""
    fast = replace(FAST, agreement_ms=int(AGREEMENT_S * 1000), **more)
    return [replace(one, replica=fast) for one in three_nodes(directory)]


def levels(nodes):
    return {node.status().level for node in nodes}


@pytest.mark.quick
@pytest.mark.parametrize("holders", [1, pytest.param(3, marks=pytest.mark.slow)])
async def test_a_cluster_can_be_rolled_back_while_a_member_holds_its_level(tmp_path, holders):
    older = settings_of(tmp_path)
    newer = [of_level(one, LEVEL + 1) for one in older]
    async with running(older) as nodes:
        await nodes[0].submit(New(7, b"a", b"kept"))
    holding = [
        replace(one, replica=replace(one.replica, holds_level=number < holders))
        for number, one in enumerate(newer)
    ]
    async with running(holding) as nodes:
        await asyncio.sleep(5 * AGREEMENT_S)
        assert levels(nodes) == {LEVEL}
    async with running(older) as nodes:  # rolled back
        assert nodes[0].machine.session((7, b"a")).data == b"kept"
    async with running(newer) as nodes:
        await until(lambda: levels(nodes) == {LEVEL + 1})
    async with running(holding) as nodes:  # too late, but it does no harm
        await nodes[0].submit(New(7, b"b"))
        assert levels(nodes) == {LEVEL + 1}
