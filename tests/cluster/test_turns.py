"""A node splits work on many sessions into short turns of its event loop."""

import asyncio
import gc
from collections.abc import Iterator
from pathlib import Path

import pytest

from ritornello_cluster import Node, NodeSettings
from ritornello_cluster.collector import Collector
from ritornello_cluster.replica import NEW_TICK_PAGE, ReplicaSettings
from ritornello_state import Phase
from ritornello_state.operations import New, SetLimits


def settings(directory: Path) -> NodeSettings:
    return NodeSettings(directory, replica=ReplicaSettings(pulse_ms=1000), tunes_collector=False)


async def test_only_a_new_cluster_gets_small_ticks(tmp_path: Path) -> None:
    async with Node(settings(tmp_path)) as node:
        await node.submit(New(1))
        assert node.machine.limits.tick_page == NEW_TICK_PAGE
        await node.submit(SetLimits((("tick_page", 4096),)))
    async with Node(settings(tmp_path)) as node:
        await node.submit(New(1))
        assert node.machine.limits.tick_page == 4096


async def test_a_full_tick_is_followed_by_the_next(tmp_path: Path) -> None:
    async with Node(settings(tmp_path)) as node:
        await node.submit(SetLimits((("tick_page", 1),)))
        await asyncio.gather(*(node.submit(New(1, repeat_after_ms=1)) for _ in range(100)))
        async with asyncio.timeout(30):  # one Tick for each pulse would take 100 s
            while node.machine.theme(1).counts[Phase.STORED]:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(0.01)
        assert node.machine.theme(1).counts[Phase.READY] == 100


@pytest.fixture
def collector() -> Iterator[Collector]:
    thresholds = gc.get_threshold()
    yield Collector()
    gc.unfreeze()
    gc.set_threshold(*thresholds)


def test_work_without_new_objects_causes_collections(collector: Collector) -> None:
    def collections() -> int:
        return sum(one["collections"] for one in gc.get_stats())

    before = collections()
    for step in range(1, 101):
        collector.check(step * 0.03)
    assert collections() - before == 25
