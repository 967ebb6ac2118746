"""Snapshots that cannot be copied, sent or installed are retried, but not at once."""

import errno
import logging
from collections.abc import Callable
from typing import Any

import pytest

from ritornello_cluster.checkpoints import CheckpointSettings, Done
from ritornello_cluster.consensus.log import FIRST_INDEX, Recovered
from ritornello_cluster.consensus.messages import (
    AppendEntriesAccepted,
    SnapshotChunk,
    SnapshotChunkWritten,
    SnapshotInstalled,
    SnapshotOffer,
)
from ritornello_cluster.replica import ReplicaSettings
from ritornello_cluster.storage.errors import DamagedError, DiskError, StorageError
from tests.cluster.snapshot_sides import (
    DATA,
    INDEX,
    TERM,
    Leader,
    Side,
)
from tests.simulation.cluster import Cluster, Plan
from tests.simulation.node import SimNode
from tests.simulation.scripts import (
    copies_made,
    follower_of,
    healthy_cluster,
    leader_of,
    replica_of,
)
from tests.simulation.store import VirtualArrival, VirtualCopy

# The log is truncated early, but kept for followers that receive a snapshot.
PLAN = Plan(
    settings=ReplicaSettings(
        checkpoint=CheckpointSettings(
            interval_ms=400, log_bytes=5_000, chunk_bytes=1_000, transfer_timeout_ms=5_000
        ),
        lease_grace_ms=1_000,
        lease_grace_max_ms=4_000,
    )
)
NO_ROOM = DiskError.of("arrival", "write", OSError(errno.ENOSPC, "No space left on device"))


@pytest.fixture
def leader() -> Leader:
    return Leader()


# The leader's side


def test_each_refusal_delays_the_next_offer_more(leader: Leader) -> None:
    waits = leader.waits(9)
    assert waits == pytest.approx([0.1, 1, 2, 4, 8, 16, 32, 60, 60], abs=0.3)
    assert leader.store.copies == 9


@pytest.mark.parametrize("how", ["taken", "reconnected", "leads again"])
def test_the_delay_between_offers_is_reset(leader: Leader, how: str) -> None:
    leader.waits(4)
    match how:
        case "taken":
            offer, _ = leader.next_offer()
            leader.deliver("b", SnapshotInstalled(leader.member.term, offer.transfer, INDEX))
            leader.fall_behind()
        case "reconnected":
            leader.reconnect()
        case _:
            leader.snapshots.end_sending()
            leader.member.replication.progress["b"].restart()
            leader.need_turn()
    assert leader.waits(3) == pytest.approx([0.1, 1, 2], abs=0.3)


def test_a_follower_that_has_caught_up_by_itself_gets_no_offer(leader: Leader) -> None:
    offer, _ = leader.next_offer()
    leader.refuse(offer)
    progress = leader.member.replication.progress["b"]
    progress.restart()
    progress.next_index = leader.log.last_index + 1
    leader.pass_time(5)
    assert leader.take(SnapshotOffer, "b") == []
    assert leader.store.copies == 1


def test_the_log_is_not_kept_for_a_follower_that_waits_for_an_offer(leader: Leader) -> None:
    offer, _ = leader.next_offer()
    assert leader.snapshots.index_for("b") == INDEX
    leader.refuse(offer)
    leader.pass_time(0.5)
    assert leader.snapshots.index_for("b") is None
    assert leader.member.replication.progress["b"].needs_snapshot


def test_the_leader_logs_that_a_follower_has_no_room_for_a_snapshot(
    leader: Leader, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        offer, _ = leader.next_offer()
        leader.refuse(offer, at=100)
    leader.pass_time(0.5)
    lines = [(one.levelno, one.getMessage()) for one in caplog.records]
    assert lines == [
        (logging.WARNING, "b has no room for a snapshot of 250 bytes; the next try is in 1 s"),
        (logging.WARNING, "b has no room for a snapshot of 250 bytes; the next try is in 2 s"),
    ]


@pytest.mark.parametrize("is_truncated", [False, True])
def test_the_leader_logs_that_a_snapshot_was_overtaken(
    leader: Leader, caplog: pytest.LogCaptureFixture, *, is_truncated: bool
) -> None:
    offer, _ = leader.next_offer()
    member = leader.member
    if is_truncated:
        leader.deliver("c", AppendEntriesAccepted(member.term, member.log.last_index))
        member.rebase(member.log.last_index, member.term)
    leader.deliver("b", SnapshotInstalled(member.term, offer.transfer, offer.snapshot_index))
    assert ("b needs another snapshot" in caplog.text) is is_truncated


def test_the_leader_suspects_its_own_disk_when_a_complete_snapshot_is_refused(
    leader: Leader, caplog: pytest.LogCaptureFixture
) -> None:
    offer, _ = leader.next_offer()
    leader.refuse(offer, at=250)
    leader.pass_time(0.5)
    (line,) = caplog.records
    assert line.levelno == logging.ERROR
    text = line.getMessage()
    assert text.startswith("b has refused a complete snapshot")
    assert "state.db of this node, a, may be damaged" in text
    assert text.endswith("the next try is in 1 s")


def test_a_failed_copy_is_retried_with_a_growing_delay(
    leader: Leader, caplog: pytest.LogCaptureFixture
) -> None:
    leader.snapshots.end_sending()  # stop the copy that `Leader()` has started
    leader.store.error = StorageError("no room")
    leader.store.copies = 0
    leader.reconnect()
    leader.pass_time(20)
    assert leader.store.copies == 5  # offers after 0, 1, 3, 7 and 15 s
    assert "the checkpoint could not be copied for b: no room; the next try is" in caplog.text
    leader.store.error = None
    leader.next_offer()


def test_a_copy_that_cannot_be_read_is_retried_later(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(self: VirtualCopy, _offset: int, _size: int, then: Callable[..., None]) -> None:
        self._store.later(then, StorageError("a bad sector"))

    leader = Leader()
    offer, _ = leader.next_offer()
    with monkeypatch.context() as patch:
        patch.setattr(VirtualCopy, "read", fail)
        leader.deliver("b", SnapshotChunkWritten(leader.member.term, offer.transfer, 0))
        leader.pass_time(0.5)
    assert caplog.text.count("could not be read: a bad sector; the next try is in 1 s") == 1
    assert leader.waits(2) == pytest.approx([0.5, 2], abs=0.3)


# The follower's side


def test_a_follower_acknowledges_the_last_chunk_before_it_verifies_the_snapshot() -> None:
    follower = Side(Recovered())
    follower.follow(TERM, (0, 0))
    follower.sent.clear()
    offer = SnapshotOffer(TERM, 1, INDEX, TERM, len(DATA), b"the digest of something else")
    follower.deliver("b", offer)
    for offset in range(0, len(DATA), 100):
        follower.deliver("b", SnapshotChunk(TERM, 1, offset, DATA[offset : offset + 100]))
    follower.run(0.05)
    assert follower.sent == [
        *(("b", SnapshotChunkWritten(TERM, 1, offset)) for offset in (0, 100, 200, 250)),
        ("b", SnapshotInstalled(TERM, 1, FIRST_INDEX)),
    ]


# Both


def lose_disk(cluster: Cluster) -> SimNode:
    """Kill a follower, and empty its disk."""
    follower = follower_of(cluster)
    cluster.kill(follower)
    follower.directory = type(follower.directory)()
    follower.checkpoint_disk.contents = None
    return follower


@pytest.mark.slow
def test_a_follower_without_room_causes_few_copies_and_catches_up_later(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    write = VirtualArrival.write
    is_full = True
    asked = copies_made(monkeypatch)

    def write_or_not(self: VirtualArrival, offset: int, data: bytes, then: Done) -> None:
        if is_full:
            self._store.later(then, NO_ROOM)
        else:
            write(self, offset, data, then)

    monkeypatch.setattr(VirtualArrival, "write", write_or_not)

    with healthy_cluster(plan=PLAN) as cluster:
        follower = lose_disk(cluster)
        cluster.run(9)
        assert 2 <= len(asked) <= 4
        is_full = False
        cluster.run(9)
        assert replica_of(follower).snapshots.installs == 1
    assert "has no room for a snapshot of" in caplog.text


@pytest.mark.slow
def test_the_leader_waits_for_a_follower_that_loads_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    verify = VirtualArrival.verify
    asked = copies_made(monkeypatch)

    def load(self: VirtualArrival, digest: bytes, then: Callable[..., Any]) -> None:
        self._store._host.call_later(12, verify, self, digest, then)  # noqa: SLF001

    monkeypatch.setattr(VirtualArrival, "verify", load)

    with healthy_cluster(plan=PLAN) as cluster:
        follower = lose_disk(cluster)
        cluster.run(16)
        assert replica_of(follower).snapshots.installs == len(asked) == 1


@pytest.mark.slow
def test_a_node_is_not_ready_until_it_has_the_entries_after_its_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    verify = VirtualArrival.verify
    installs: list[tuple[int, bool]] = []

    def load(self: VirtualArrival, digest: bytes, then: Callable[..., Any]) -> None:
        self._store._host.call_later(2, verify, self, digest, then)  # noqa: SLF001

    def on_installed() -> None:
        replica = replica_of(follower)
        behind = replica_of(leader_of(cluster)).applied_index - replica.applied_index
        installs.append((behind, replica.is_ready))
        SimNode.on_installed(follower)

    monkeypatch.setattr(VirtualArrival, "verify", load)

    with healthy_cluster(plan=PLAN) as cluster:
        follower = lose_disk(cluster)
        monkeypatch.setattr(follower, "on_installed", on_installed)
        cluster.run(6)
        [(behind, was_ready)] = installs
        assert behind > 10
        assert not was_ready
        assert replica_of(follower).is_ready  # although the load has never paused


@pytest.mark.slow
def test_a_leader_with_a_damaged_checkpoint_makes_few_copies_until_another_leads(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    verify = VirtualArrival.verify
    asked = copies_made(monkeypatch)

    with healthy_cluster(plan=PLAN) as cluster:
        leader = leader_of(cluster)

        def load(self: VirtualArrival, digest: bytes, then: Callable[..., Any]) -> None:
            if cluster.leader() is leader:
                self._store.later(then, DamagedError("arrival", "a page is no page"))
            else:
                verify(self, digest, then)

        monkeypatch.setattr(VirtualArrival, "verify", load)
        follower = lose_disk(cluster)
        cluster.run(9)
        assert 2 <= len(asked) <= 4
        while cluster.leader() in {leader, None}:
            cluster.transfer()
            cluster.run(1.5)
        cluster.run(5)
        assert replica_of(follower).snapshots.installs == 1
    assert f"state.db of this node, {leader.name}, may be damaged" in caplog.text
