"""A node splits work on many sessions into short turns of its event loop."""

import asyncio
import gc
from collections.abc import Iterator
from pathlib import Path

import pytest

from ritornello_cluster import Node, NodeSettings
from ritornello_cluster.checkpoints import CheckpointSettings
from ritornello_cluster.replica import NEW_TICK_PAGE, ReplicaSettings
from ritornello_state import Phase
from ritornello_state.limits import GIB, HOUR_MS
from ritornello_state.operations import Idempotent, New, SetLimits
from tests.support.waiting import until

pytestmark = pytest.mark.live


def settings(directory: Path, state_bytes: int = GIB + 1) -> NodeSettings:
    replica = ReplicaSettings(pulse_ms=1000)
    return NodeSettings(directory, replica=replica, state_bytes=state_bytes, tunes_collector=False)


async def test_only_a_new_cluster_gets_small_ticks(tmp_path: Path) -> None:
    async with Node(settings(tmp_path)) as node:
        await node.submit(New(1))
        assert node.machine.limits.tick_page == NEW_TICK_PAGE
        await node.submit(SetLimits((("tick_page", 4096),)))
    async with Node(settings(tmp_path, 2 * GIB + 1)) as node:
        await node.submit(New(1))
        limits = node.machine.limits
        assert (limits.state_bytes, limits.tick_page) == (2 * GIB + 1, 4096)


async def test_a_full_tick_is_followed_by_the_next(tmp_path: Path) -> None:
    async with Node(settings(tmp_path)) as node:
        await node.submit(SetLimits((("tick_page", 1),)))
        await asyncio.gather(*(node.submit(New(1, repeat_after_ms=1)) for _ in range(200)))
        # One Tick for each pulse would take 200 s.
        await until(lambda: not node.machine.theme(1).counts[Phase.STORED])
        assert node.machine.theme(1).counts[Phase.READY] == 200


async def test_a_tick_that_leaves_expired_keys_is_followed_by_the_next(tmp_path: Path) -> None:
    keys = [b"%d" % number for number in range(200)]
    async with Node(settings(tmp_path)) as node:
        await node.submit(SetLimits((("tick_page", 1),)))
        stored = New(1, repeat_after_ms=HOUR_MS)
        await asyncio.gather(*(node.submit(Idempotent(key, 1, stored)) for key in keys))
        await until(lambda: not any(map(node.machine.has_receipt, keys)))


async def test_checkpoints_keep_up_with_many_changes(tmp_path: Path) -> None:
    """With its usual pieces and its interval, this node would write far fewer checkpoints."""
    checkpoint = CheckpointSettings(
        interval_ms=HOUR_MS, piece_bytes=1, behind_records=100, behind_factor=1 << 20
    )
    replica = ReplicaSettings(checkpoint=checkpoint, pulse_ms=10)
    async with Node(NodeSettings(tmp_path, replica=replica, tunes_collector=False)) as node:
        for _ in range(300):
            await asyncio.gather(*(node.submit(New(1)) for _ in range(100)))
            if node.replica.checkpoints.written >= 3:
                break
        assert node.replica.checkpoints.written >= 3


@pytest.fixture
def collections() -> Iterator[list[int]]:
    """The generations of the collections during a test."""
    found = []
    thresholds = gc.get_threshold()
    gc.callbacks.append(lambda _, info: found.append(info["generation"]))
    yield found
    gc.callbacks.pop()
    gc.unfreeze()
    gc.set_threshold(*thresholds)


async def test_work_without_new_objects_causes_a_collection(
    tmp_path: Path, collections: list[int]
) -> None:
    async with Node(NodeSettings(tmp_path)) as node:
        await node.submit(New(1))
        gc.set_threshold(10**9)
        collections.clear()
        await asyncio.sleep(0.25)
        assert 1 not in collections
        node.replica.apply_s.observe(0.2)
        await until(lambda: 1 in collections)
