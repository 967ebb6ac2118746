"""Nodes on real loops, real disks and a real network."""

import asyncio
import contextlib
import errno
import os
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from ritornello_cluster import (
    ClusterError,
    MisalignedError,
    Node,
    NodeSettings,
    OperationError,
    checkpoints,
)
from ritornello_cluster.consensus.member import ConsensusSettings
from ritornello_cluster.double_queue import QueueSettings
from ritornello_cluster.network.transport import Transport
from ritornello_cluster.replica import ReplicaSettings
from ritornello_cluster.storage.disk import OsDirectory, OsFile
from ritornello_cluster.storage.errors import (
    DamagedError,
    DiskFullError,
    LockedError,
    WrongIdentityError,
)
from ritornello_cluster.storage.journal_files import JournalSettings
from ritornello_cluster.storage.state_file import StateFile
from ritornello_state import Acquired, Created, Phase, encode
from ritornello_state.limits import LIMIT_RANGES
from ritornello_state.operations import (
    Acquire,
    Append,
    New,
    Remove,
    SetLimits,
    SetPolicy,
    Store,
    Touch,
    Txn,
)
from tests.cluster.nodes import (
    FAST,
    JOURNAL,
    data_of,
    ready_node,
    running,
    single_node,
    three_nodes,
)
from tests.cluster.storage.journal_rig import slow_upkeep
from tests.state.driver import add_defect
from tests.support.suspends import suspend
from tests.support.waiting import until

pytestmark = pytest.mark.live


# A cluster of one


async def test_after_a_suspend_nothing_is_early_and_no_lease_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hour_ms = 3_600_000
    async with ready_node(single_node(tmp_path)) as node:
        await node.submit(New(7, b"held", consumer=node.consumer(b"worker")))
        await asyncio.sleep(FAST.lease_grace_ms / 1000)  # that of the new leader
        before_ms = node.now_ms
        suspend(monkeypatch, 8 * 3600)
        await node.submit(New(7, b"later", repeat_after_ms=hour_ms))
        later = node.machine.session((7, b"later"))
        assert later is not None
        assert later.due_ms >= before_ms + 9 * hour_ms
        await asyncio.sleep(3 * FAST.pulse_ms / 1000)
        assert node.replica.reaper.reaped == 0


async def test_a_single_node_is_a_durable_cluster(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    async with ready_node(single_node(tmp_path)) as node:
        created = await node.submit(New(7, b"order-1", b"ship it"))
        assert isinstance(created, Created)
        await node.submit(Append(created.session_id, created.epoch, b"!"))
    async with ready_node(single_node(tmp_path)) as node:
        assert data_of(node, b"order-1") == b"ship it!"
    assert caplog.text.count("starts with an empty data directory") == 1


async def test_answered_operations_survive_a_kill(tmp_path: Path) -> None:
    settings = single_node(tmp_path)
    node = Node(settings)
    await node.start()
    await node.submit(New(7, b"a"))
    # Like a kill, this writes neither a last checkpoint nor a seal, but releases the lock.
    node.replica.stop()
    await node.stop()
    assert not (tmp_path / "state.db").exists()
    async with ready_node(settings) as again:
        assert again.machine.session((7, b"a")) is not None


async def test_a_checkpoint_is_written_and_the_log_is_truncated(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        for number in range(200):
            await node.submit(New(7, b"%d" % number, bytes(400)))
        await until(lambda: node.status().checkpoint_index >= 200)
        await until(lambda: node.replica.member.log.base_index >= 200)
        assert node.status().sessions == 200
    async with ready_node(single_node(tmp_path)) as node:
        assert node.status().sessions == 200


async def test_a_refused_operation_raises(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        with pytest.raises(OperationError, match="session_not_found") as caught:
            await node.submit(Remove(99, 1))
        assert caught.value.failure.outcome == "not_applied"


async def test_a_session_whose_consumer_is_silent_comes_back(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await node.submit(SetPolicy(7, (("lease_ms", 200), ("repeat_ms", 100))))
        created = await node.submit(New(7, None, b"x", consumer=node.consumer(b"worker")))
        assert isinstance(created, Created)
        found: object = ()
        async with asyncio.timeout(60):
            while not found:
                found = await node.submit(Acquire((7,), consumer=node.consumer(b"other")))
                await asyncio.sleep(0.02)
        assert found == (Acquired(created.session_id, 2, found[0].revision),)  # type: ignore[index]


async def test_consumers_of_an_earlier_incarnation_have_time_to_resume(tmp_path: Path) -> None:
    settings = single_node(tmp_path)
    async with Node(settings) as node:
        await node.submit(SetPolicy(7, (("lease_ms", 3_600_000),)))
        consumer = node.consumer(b"worker")
        for key in (b"resumed", b"left"):
            assert isinstance(await node.submit(New(7, key, consumer=consumer)), Created)
    async with ready_node(settings) as node:
        resumed, left = (node.machine.session((7, key)) for key in (b"resumed", b"left"))
        assert resumed is not None
        assert left is not None
        await node.submit(Touch(resumed.session_id, 1, node.consumer(b"worker")))
        await until(lambda: left.phase is not Phase.ACTIVE)
        assert left.last_reason == "its node started again"
        assert (resumed.phase, resumed.epoch) == (Phase.ACTIVE, 1)


async def test_a_failed_transaction_changes_nothing(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        with pytest.raises(OperationError, match="txn_aborted"):
            await node.submit(Txn((New(7, b"a"), Remove(99, 1))))
        assert node.machine.session((7, b"a")) is None


async def test_a_stopped_node_refuses_operations(tmp_path: Path) -> None:
    node = Node(single_node(tmp_path))
    async with node:
        pass
    with pytest.raises(OperationError, match="stopping"):
        await node.submit(New(7))


async def test_two_nodes_cannot_share_a_data_directory(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)):
        with pytest.raises(LockedError):
            await Node(single_node(tmp_path)).start()


async def test_the_data_of_another_node_is_refused(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await node.submit(New(7))
    with pytest.raises(WrongIdentityError):
        await Node(NodeSettings(tmp_path, node_id="node-9", journal=JOURNAL)).start()


async def test_a_missing_checkpoint_is_refused(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        for number in range(100):
            await node.submit(New(7, b"%d" % number, bytes(400)))
        await until(lambda: node.replica.member.log.base_index > 50)
    (tmp_path / "state.db").unlink()
    with pytest.raises(MisalignedError, match="is missing"):
        await Node(single_node(tmp_path)).start()


@pytest.mark.quick
async def test_a_damaged_checkpoint_is_refused_by_name(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await node.submit(New(7))
    path = tmp_path / "state.db"
    path.write_bytes(path.read_bytes()[:5000])
    with pytest.raises(DamagedError, match=r"state\.db"):
        await Node(single_node(tmp_path)).start()


async def test_a_node_has_no_status_before_the_start(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match="not started"):
        Node(single_node(tmp_path)).status()


async def test_a_single_node_refuses_a_leadership_transfer_at_once(tmp_path: Path) -> None:
    async with ready_node(single_node(tmp_path)) as node:
        assert not await node.transfer(timeout_ms=10**9)
        await node.submit(New(7))


async def test_a_node_can_be_stopped_while_it_starts(tmp_path: Path) -> None:
    node = Node(single_node(tmp_path))
    starting = asyncio.ensure_future(node.start())
    await asyncio.sleep(0)
    await node.stop()
    await starting
    assert node.replica.is_stopped
    async with Node(single_node(tmp_path)) as again:
        await again.wait_until_ready()


async def test_a_partly_applied_state_is_not_saved(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await node.submit(New(7, b"first"))
        add_defect(node.machine)
        with pytest.raises(OperationError, match="stopping"):
            await node.submit(New(7, b"second"))
        assert isinstance(await node.failure(), RuntimeError)
        assert not node.is_leader
    async with ready_node(single_node(tmp_path)) as node:
        assert node.machine.session((7, b"first")) is not None
        assert node.machine.session((7, b"second")) is not None, "lost, though in the journal"


async def test_a_node_stops_even_if_its_disk_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = replace(single_node(tmp_path), stop_timeout_ms=300)
    node = Node(settings)
    await node.start()
    await node.wait_until_ready()
    sync, goes_on = OsFile.sync, threading.Event()

    def hang(self: OsFile) -> None:
        goes_on.wait()
        sync(self)

    monkeypatch.setattr(OsFile, "sync", hang)
    try:
        waiting = asyncio.ensure_future(node.submit(New(7, b"a")))
        await asyncio.sleep(0.05)
        async with asyncio.timeout(60):
            await node.stop()
        with pytest.raises(OperationError, match="stopping") as caught:
            await waiting
        assert caught.value.failure.outcome == "unknown"
        with pytest.raises(LockedError):  # the thread of the stopped node may still write
            await Node(settings).start()
    finally:
        goes_on.set()
    await node.journal.close()


async def test_the_journal_is_closed_even_if_connections_hang(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (settings, *_) = three_nodes(tmp_path)
    settings = replace(settings, stop_timeout_ms=500)
    node = Node(settings)
    await node.start()

    async def hang(_: Transport) -> None:
        await asyncio.sleep(1000)

    with monkeypatch.context() as patched:
        patched.setattr(Transport, "stop", hang)
        await node.stop()
    OsDirectory(str(settings.data_directory / "journal")).close()  # the directory is not locked
    assert node._transport is not None  # noqa: SLF001
    await node._transport.stop()  # noqa: SLF001


async def test_a_node_stops_while_a_spare_segment_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_upkeep(monkeypatch)
    settings = replace(single_node(tmp_path), journal=JournalSettings(segment_bytes=1 << 20))
    node = Node(settings)
    await node.start()
    await node.wait_until_ready()
    async with asyncio.timeout(60):
        await node.stop()
    OsDirectory(str(tmp_path / "journal")).close()  # the directory is not locked


async def test_the_names_of_created_files_are_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: dict[Path, set[str]] = {}  # contents of each directory at its last sync
    fsync = os.fsync

    def sync(descriptor: int) -> None:
        path = Path(f"/dev/fd/{descriptor}").readlink()
        if path.is_dir():
            synced[path] = {one.name for one in path.iterdir()}
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", sync)
    async with Node(single_node(tmp_path / "a" / "b")) as node:
        await node.wait_until_ready()
        assert synced[tmp_path] == {"a"}
        assert synced[tmp_path / "a"] == {"b"}
        assert {"journal", "state.db.new"} <= synced[tmp_path / "a" / "b"]
        assert "segment-0000000000000001" in synced[tmp_path / "a" / "b" / "journal"]
    assert "state.db" in synced[tmp_path / "a" / "b"]


async def test_the_status_shows_that_a_spare_segment_does_not_fit_on_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Node(single_node(tmp_path)) as node:
        assert node.status().spare_segment_error is None
        create = OsDirectory.create

        def refuse(
            self: OsDirectory, name: str, size_bytes: int, *, gently: bool = False
        ) -> OsFile:
            if gently:
                raise DiskFullError(name, "create", OSError(errno.ENOSPC, "No space left"))
            return create(self, name, size_bytes)

        monkeypatch.setattr(OsDirectory, "create", refuse)
        with contextlib.suppress(OperationError):  # soon, the node also refuses new data
            for number in range(20):
                await node.submit(New(7, b"%d" % number, bytes(10_000)))
        await until(lambda: "No space left" in str(node.status().spare_segment_error))


async def test_a_checkpoint_waits_for_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "_FULL_RETRY_S", 0.05)
    failed: list[int] = []

    def fail(self: StateFile, index: int, _term: int) -> None:
        failed.append(index)
        raise DiskFullError(self.path, "write", OSError(errno.ENOSPC, "No space left"))

    async with Node(single_node(tmp_path)) as node:
        await node.submit(Txn((New(7, b"a", b"kept"), New(7, b"b"), New(7, b"c"))))
        written = node.replica.checkpoints
        with monkeypatch.context() as full:
            full.setattr(StateFile, "commit", fail)
            await node.submit(Remove((7, b"b"), 1))  # new data could be refused
            await until(lambda: written.full_error is not None and len(failed) >= 2)
            await node.submit(Remove((7, b"c"), 1))
            before = written.written
        await until(lambda: written.full_error is None and written.written > before)
    async with Node(single_node(tmp_path)) as node:
        assert [one.data for one in node.machine.sessions()] == [b"kept"]


# Three nodes


async def test_any_node_takes_operations_and_all_reach_the_same_state(tmp_path: Path) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        await asyncio.gather(
            *(nodes[number % 3].submit(New(7, b"%d" % number, b"data")) for number in range(300))
        )
        for node in nodes:
            await node.read()
            assert node.machine.session_count == 300
        index = max(node.replica.applied_index for node in nodes)
        await until(lambda: all(node.replica.applied_index >= index for node in nodes))
        assert len({node.machine.digest() for node in nodes}) == 1


@pytest.mark.quick
async def test_a_read_sees_what_another_node_acknowledged(tmp_path: Path) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        for number in range(30):
            key = b"%d" % number
            await nodes[number % 3].submit(New(7, key))
            reader = nodes[(number + 1) % 3]
            await reader.read()
            assert reader.machine.session((7, key)) is not None


async def test_an_operation_follows_a_forwarded_one_before_the_tick_is_committed(
    tmp_path: Path,
) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        (leader,) = (one for one in nodes if one.is_leader)
        follower = next(one for one in nodes if one is not leader)
        queue, waiting, acquired = leader.replica.queue, list[int](), list[object]()

        def acquire(_: bytes) -> None:
            leader.submit_encoded(encode(Acquire((7,), 1)), acquired.append)
            asyncio.get_running_loop().call_soon(lambda: waiting.append(queue.depth))

        leader.replica.on_logged = acquire
        await until(lambda: queue.is_empty and leader.replica.clock.is_late)
        created = await follower.submit(New(7, repeat_after_ms=0))
        await until(lambda: bool(acquired))
        assert waiting == [0]
        assert acquired == [(Acquired(created.session_id, 1, 2),)]


async def test_leadership_moves_under_load_and_nothing_is_lost(tmp_path: Path) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        taken: list[bytes] = []

        async def work(node: Node, name: str) -> None:
            for number in range(60):
                key = f"{name}/{number}".encode()
                await node.submit(New(7, key), timeout_ms=20_000)
                taken.append(key)

        load = asyncio.gather(*(work(node, f"{id(node)}") for node in nodes))
        moved = 0
        for _ in range(5):
            leader = next((node for node in nodes if node.is_leader), None)
            if leader is not None:
                moved += await leader.transfer()
            await asyncio.sleep(0.05)
        await load
        assert moved
        await nodes[0].read()
        assert all(nodes[0].machine.session((7, key)) is not None for key in taken)


async def test_the_last_node_stops_without_waiting_for_the_others(tmp_path: Path) -> None:
    settings = [replace(one, stop_timeout_ms=60_000) for one in three_nodes(tmp_path)]
    async with running(settings) as (last, *others):
        await asyncio.gather(*(one.stop() for one in others))
        await until(lambda: not last.replica.member.reaches_majority)
        waiting = asyncio.ensure_future(last.submit(New(7), timeout_ms=60_000))
        await asyncio.sleep(0)
        async with asyncio.timeout(60):
            await last.stop()
        with pytest.raises(OperationError):
            await waiting


async def test_a_node_that_was_away_catches_up(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    settings = three_nodes(tmp_path)
    async with running(settings) as nodes:
        away = next(node for node in nodes if not node.is_leader)
        others = [node for node in nodes if node is not away]
        await away.stop()
        for number in range(300):
            await others[number % 2].submit(New(7, b"%d" % number, bytes(300)))
        await until(lambda: all(one.replica.member.log.base_index > 250 for one in others))
        async with Node(away.settings) as back:
            replaced, unshared = back.machine, object()
            await back.wait_until_ready()
            assert back.machine.session_count == 300
            assert back.replica.snapshots.installs == 1
            assert sys.getrefcount(replaced) == sys.getrefcount(unshared), "it is never freed"
    assert f"{away.settings.node_id} has installed a snapshot from " in caplog.text


async def test_stored_sessions_are_packed_after_a_checkpoint(tmp_path: Path) -> None:
    async with ready_node(single_node(tmp_path)) as node:
        await asyncio.gather(*(node.submit(New(7, repeat_after_ms=0)) for _ in range(1000)))
        await until(lambda: node.machine.packed_count == 1000)


async def test_a_node_that_was_away_for_a_moment_needs_no_snapshot(tmp_path: Path) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        away = next(node for node in nodes if not node.is_leader)
        others = [node for node in nodes if node is not away]
        await away.stop()
        for number in range(20):
            await others[number % 2].submit(New(7, b"%d" % number, bytes(100)))
        index = others[0].replica.applied_index
        await until(lambda: all(one.status().checkpoint_index >= index for one in others))
        async with ready_node(away.settings) as back:
            assert back.machine.session_count == 20
            assert back.replica.snapshots.installs == 0
            leader = next(node for node in others if node.is_leader)
            await until(lambda: leader.replica.member.log.base_index >= index)


@pytest.mark.long
async def test_the_largest_allowed_batch_is_applied(tmp_path: Path) -> None:
    # The nodes share one event loop, which this batch blocks for seconds on a busy machine. With
    # the default timeouts, that causes elections, and the batch is sent again after each.
    long_ms = 120_000
    patient = ReplicaSettings(
        consensus=ConsensusSettings(
            election_timeout_min_ms=long_ms,
            election_timeout_max_ms=long_ms,
            quorum_timeout_ms=long_ms,
            disk_timeout_ms=long_ms,
        ),
        queue=QueueSettings(resend_after_ms=long_ms),
    )
    settings = [
        replace(one, journal=JournalSettings(), replica=patient) for one in three_nodes(tmp_path)
    ]
    async with running(settings) as nodes:
        names = ("batch_bytes", "chunk_bytes")
        largest = SetLimits(tuple((name, LIMIT_RANGES[name].maximum) for name in names))
        await nodes[0].submit(largest)
        follower = next(node for node in nodes if not node.is_leader)
        await follower.read()
        # All operations of one turn of the event loop share a batch.
        size_bytes = LIMIT_RANGES["batch_bytes"].maximum // 4 - 1024
        await asyncio.gather(
            *(
                follower.submit(New(7, b"%d" % number, bytes(size_bytes)), timeout_ms=60_000)
                for number in range(4)
            )
        )
        # Do not use `read` here, because a node that lags for too long refuses reads.
        await until(lambda: [node.status().sessions for node in nodes] == [4, 4, 4], 60)


async def test_operations_of_a_minority_fail_and_can_be_retried(
    tmp_path: Path,
) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        last = nodes[0]
        for node in nodes[1:]:
            await node.stop()
        with pytest.raises(OperationError, match=r"timed_out|no_leader") as caught:
            await last.submit(Store(1, None), timeout_ms=500)
        assert caught.value.failure.retryable
