"""Clusters of earlier releases were killed with logs of three lengths. They open whole."""

from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from ritornello_api.warnings import rules
from ritornello_cluster import Node, OperationError
from ritornello_cluster.offline.disk import read_node
from ritornello_state import StateMachine
from ritornello_state.levels import LEVEL, SERVED_LEVEL
from ritornello_state.operations import New
from tests.api.commands.disks import trio
from tests.crash.history import WORK
from tests.crash.server import CLUSTER
from tests.formats import clusters
from tests.support.waiting import until


@pytest.fixture(params=clusters.NAMES)
def recorded(request, tmp_path):
    return clusters.unpack(request.param, tmp_path)


def work_of(machine: StateMachine) -> list:
    work = [
        [session.session_id, session.epoch, [chunk[:8].hex() for chunk in session.chunks]]
        for session in machine.sessions()
        if session.theme.theme_id == WORK
    ]
    return clusters.acknowledged(sorted(work))


def test_the_logs_are_unequal(recorded):
    behind, whole, ahead = (
        read_node(recorded.directory(role)).last_index for role in ("behind", "whole", "ahead")
    )
    assert behind < whole == recorded.applied_index < ahead


def test_an_old_log_is_replayed_by_the_rules_of_its_level(recorded):
    disk = read_node(recorded.directory("whole"))
    disk.replay(recorded.applied_index)
    assert work_of(disk.machine) == recorded.work
    assert disk.machine.digest() == recorded.digest


def test_the_rules_of_today_would_give_other_sessions(recorded):
    """Otherwise, the other tests would prove nothing about the old rules."""
    disk = read_node(recorded.directory("whole"))
    disk.machine.raise_level(LEVEL)
    disk.replay(recorded.applied_index)
    assert work_of(disk.machine) != recorded.work


@pytest.mark.live
@pytest.mark.parametrize("late", ["ahead", "whole", "behind"])
async def test_a_cluster_keeps_what_it_acknowledged(recorded, late):
    """Two nodes begin. If `behind` is one of them, the leader cannot commit without it."""
    settings = trio(list(recorded.directories.values()), CLUSTER)
    nodes = {one.node_id: Node(one) for one in settings}
    last = nodes.pop(recorded.nodes[late])
    async with AsyncExitStack() as stack:
        for node in nodes.values():
            await stack.enter_async_context(node)
        await until(lambda: all(node.status().leader for node in nodes.values()))
        await stack.enter_async_context(last)

        machines = []
        for node in (*nodes.values(), last):
            await node.wait_until_ready()
            machines.append(node.machine)
            assert node.machine.level >= SERVED_LEVEL
            assert work_of(node.machine) == recorded.work
        await until(lambda: len({machine.digest() for machine in machines}) == 1)


@pytest.mark.live
async def test_a_held_level_blocks_the_migration_and_keeps_the_checkpoints(recorded):
    directories = list(recorded.directories.values())
    first, second, _ = trio(directories, CLUSTER)
    level = read_node(first.data_directory).machine.level
    holding = replace(first, replica=replace(first.replica, holds_level=True))
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(one)) for one in (holding, second)]
        await until(lambda: all(node.leader for node in nodes))
        for node in nodes:
            await until(
                lambda node=node: "node-1 has `node.hold_level`" in node.replica.outage.reason
            )
            assert "no rollback: see 'From a level below 15'" in node.replica.outage.reason
            with pytest.raises(OperationError, match="not_applied"):
                await node.submit(New(WORK), timeout_ms=50)

    for directory in directories:
        disk = read_node(directory)
        assert disk.machine.level == level
        disk.replay(disk.last_index)
        assert disk.machine.level == level


@pytest.mark.live
async def test_a_node_of_a_release_before_level_15_is_refused(tmp_path):
    first, second, _ = trio([tmp_path / name for name in "abc"], CLUSTER)
    earlier = replace(second, replica=replace(second.replica, level=SERVED_LEVEL - 1))
    async with Node(first) as node, Node(earlier):
        await until(lambda: "node-2 runs an earlier release" in node.replica.outage.reason)
        # Nobody must upgrade the others without knowing the cost.
        no_rollback = "no rollback: see 'From a level below 15'"
        assert no_rollback in node.replica.outage.reason
        helps = {warning.node: warning.help for warning in rules.of_members(node.members())}
        assert "node-2 runs an earlier release" in helps["node-2"]
        assert no_rollback in helps["node-2"]
