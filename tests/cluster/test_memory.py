from pathlib import Path

import pytest

from ritornello_cluster import Node, NodeSettings
from ritornello_cluster.memory import derived_limit, memory_bytes
from ritornello_cluster.storage.journal_files import JournalSettings
from ritornello_state.limits import GIB, KIB, LIMITS, MIB
from ritornello_state.operations import New, SetLimits

pytestmark = pytest.mark.live


def test_without_cgroups_the_memory_of_the_machine_counts(tmp_path: Path) -> None:
    assert memory_bytes(tmp_path) >= memory_bytes() > 3 * MIB
    assert MIB < derived_limit() < memory_bytes()


async def limits_after(
    directory: Path, chosen: int, *, then_set: int | None = None
) -> tuple[int, int]:
    """Start a node with a chosen limit. Returns the limit before and after setting `then_set`."""
    journal = JournalSettings(segment_bytes=256 * KIB)
    settings = NodeSettings(directory, journal=journal, state_bytes=chosen)
    async with Node(settings) as node:
        await node.wait_until_ready()
        await node.submit(New(7))
        found = node.machine.limits.state_bytes
        if then_set is not None:
            await node.submit(SetLimits((("state_bytes", then_set),)))
        return found, node.machine.limits.state_bytes


async def test_the_limit_follows_the_memory_until_it_is_set(tmp_path: Path) -> None:
    small, large = 100 * MIB + 1, 9 * GIB + 1
    assert await limits_after(tmp_path, small) == (small, small)
    assert await limits_after(tmp_path, large, then_set=LIMITS.state_bytes) == (large, 4 * GIB)
    assert await limits_after(tmp_path, small) == (4 * GIB, 4 * GIB)


async def test_an_existing_cluster_keeps_its_limit(tmp_path: Path) -> None:
    assert await limits_after(tmp_path, 0) == (4 * GIB, 4 * GIB)
    assert await limits_after(tmp_path, 100 * MIB + 1) == (4 * GIB, 4 * GIB)


async def test_a_limit_that_is_set_while_the_node_starts_stays(tmp_path: Path) -> None:
    async with Node(NodeSettings(tmp_path, state_bytes=9 * GIB + 1)) as node:
        await node.submit(SetLimits((("state_bytes", GIB),)))
        assert node.machine.limits.state_bytes == GIB
