"""A snapshot's window fills a long link, and does not build a queue before a thin one."""

from dataclasses import dataclass
from typing import Any

import pytest

from ritornello_cluster.checkpoints import CheckpointSettings
from ritornello_cluster.consensus.messages import SnapshotChunk, SnapshotChunkWritten
from tests.cluster import snapshot_sides
from tests.cluster.snapshot_sides import Leader

CHUNK_BYTES = 10
WINDOW_MAX = CheckpointSettings().chunks_in_flight


@dataclass
class Transfer:
    """What a follower has seen. Sizes are in chunks."""

    took_s: float = 0.0
    sent: int = 0
    in_flight_max: int = 0
    queued_max_s: float = 0.0


def transfer(
    monkeypatch: pytest.MonkeyPatch, chunks: int, chunk_s: float, *, stall_s: float = 0.0
) -> Transfer:
    """Send over a round trip of 70 ms. A chunk occupies the link or the disk for `chunk_s`."""
    monkeypatch.setattr(snapshot_sides, "DATA", bytes(chunks * CHUNK_BYTES))
    monkeypatch.setattr(snapshot_sides, "SETTINGS", CheckpointSettings(chunk_bytes=CHUNK_BYTES))
    leader = Leader()
    world = leader.world
    offer, _ = leader.next_offer()
    seen = Transfer()
    begin_s = free_s = world.now_s
    received = written = 0

    def acknowledge(count: int) -> None:
        nonlocal written
        written = count
        answer = SnapshotChunkWritten(offer.term, offer.transfer, count * CHUNK_BYTES)
        leader.snapshots.on_chunk_written("b", answer)

    acknowledge(0)
    while written < chunks:
        leader.run(0.005)
        leader.snapshots.check()
        sent: list[Any] = leader.take(SnapshotChunk, "b")
        for chunk in sent:
            seen.sent += 1
            seen.queued_max_s = max(seen.queued_max_s, free_s - world.now_s)
            free_s = max(free_s, world.now_s) + chunk_s
            if chunk.offset == received * CHUNK_BYTES:
                received += 1
                free_s += stall_s if received == chunks // 2 else 0
                world.at(free_s + 0.07 - world.now_s, acknowledge, received)
        seen.in_flight_max = max(seen.in_flight_max, received - written)
        assert world.now_s < begin_s + 60
    seen.took_s = world.now_s - begin_s
    return seen


def test_the_window_grows_to_its_bound_on_a_long_link(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = transfer(monkeypatch, 1000, 0.0001)
    assert (seen.sent, seen.in_flight_max) == (1000, WINDOW_MAX)
    assert seen.took_s < 2  # four chunks in each round trip would need 17.5 s


@pytest.mark.parametrize("chunk_s", [0.026, 0.26])  # 10 and 1 MB/s
def test_a_thin_link_or_a_slow_disk_is_busy_but_has_a_short_queue(
    monkeypatch: pytest.MonkeyPatch, chunk_s: float
) -> None:
    seen = transfer(monkeypatch, 60, chunk_s)
    assert seen.sent == 60
    assert seen.queued_max_s < 0.8
    assert seen.took_s < 60 * chunk_s + 0.3


def test_a_stall_does_not_repeat_the_whole_window_each_second(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen = transfer(monkeypatch, 400, 0.001, stall_s=5)
    assert seen.sent <= 400 + WINDOW_MAX + 2 * 5
    assert seen.took_s < 7
