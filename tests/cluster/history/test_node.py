"""The history on real nodes: it has each ended session, or names a gap, and never stops a node."""

import errno
import shutil
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from ritornello_api.memory.gateway import MemoryGateway
from ritornello_cluster import Node, NodeSettings, OperationError
from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.history.keeper import HistorySettings, HistoryUnavailableError
from ritornello_cluster.history.rows import FinalPhase, Query
from ritornello_cluster.storage.disk import LOCK_NAME
from ritornello_cluster.storage.errors import DiskError
from ritornello_state import encode
from ritornello_state.limits import DAY_MS, MIB
from ritornello_state.operations import (
    DeleteHistory,
    Finish,
    New,
    Remove,
    Send,
    SetPolicy,
    Txn,
)
from ritornello_state.policy import History
from tests.cluster.history.runs import THEME, ask_for_history, checkpoint, details, end, ended
from tests.cluster.nodes import running, single_node, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.live


async def test_a_read_finds_what_has_just_ended(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await ask_for_history(node)
        await end(node, theme=8)  # has no history
        one = await node.submit(New(THEME, b"key", b"call"))
        target = one.session_id, one.epoch
        await node.submit(Send(one.session_id, "paid", b"5"))
        with pytest.raises(OperationError):
            await node.submit(Txn((Finish(*target, b"undone", DAY_MS), Remove(999, None))))
        assert await ended(node) == ([], False)
        await node.submit(Finish(*target, b"result", DAY_MS))
        found = await details(node, one.session_id)
        assert (found.chunks, found.result) == ((b"call",), b"result")
        assert [message[:3] for message in found.messages] == [(0, "paid", b"5")]
        await node.submit(Remove(one.session_id, None))  # a result that goes is no second end
        other = await node.submit(New(THEME, None, b"call", repeat_after_ms=DAY_MS))
        await node.submit(Remove(other.session_id, None))
        page = (await node.history.read(lambda file: file.search(Query(), 60))).value
        assert [one.outcome for one in page.runs] == [FinalPhase.CANCELLED, FinalPhase.RETURNED]


async def test_a_replay_adds_no_run_twice_and_brings_no_deleted_one_back(tmp_path: Path) -> None:
    settings = single_node(tmp_path)
    never = replace(settings.replica.checkpoint, interval_ms=DAY_MS)
    settings = replace(settings, replica=replace(settings.replica, checkpoint=never))
    async with Node(settings) as node:
        await ask_for_history(node)
        kept, deleted = await end(node), await end(node)
        await node.submit(DeleteHistory(deleted, DAY_MS))
        assert await ended(node) == ([kept], False)
        unwritten = await end(node)
        node.replica.stop()  # like a kill, this writes no checkpoint
    async with Node(settings) as node:
        assert await ended(node) == ([kept, unwritten], False)


@pytest.mark.quick
async def test_an_old_copy_of_the_file_has_a_gap_but_no_deleted_run(tmp_path: Path) -> None:
    settings, path = single_node(tmp_path), tmp_path / "history.db"
    async with Node(settings) as node:
        await ask_for_history(node)
        kept, deleted = await end(node), await end(node)
    old = path.read_bytes()
    async with Node(settings) as node:
        await node.submit(DeleteHistory(deleted, DAY_MS))
        await end(node)
        ended_ms = node.machine.now_ms
    path.write_bytes(old)
    async with Node(settings) as node:
        assert await ended(node) == ([kept], True)
        (gap,) = node.history.status().gaps
        assert 0 < gap.from_ms <= ended_ms <= gap.to_ms


async def test_a_run_that_is_deleted_while_it_is_copied_stays_deleted(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await ask_for_history(node)
        kept, deleted = await end(node), await end(node)
        copy = (await node.history.read(lambda file: file.copy(file.covered[0]))).value
    (tmp_path / "history.db").unlink()
    async with Node(single_node(tmp_path)) as node:
        await ended(node)
        wakes = threading.Event()
        node.history.ask(lambda _: wakes.wait(120), lambda _: None)
        node.history.fill(copy, lambda _: None)
        await node.submit(DeleteHistory(deleted, DAY_MS))
        wakes.set()
        assert (await ended(node))[0] == [kept]


async def test_a_node_works_if_it_cannot_open_the_file(tmp_path: Path) -> None:
    (tmp_path / "journal").mkdir()
    (tmp_path / "journal" / LOCK_NAME).touch()  # a new node would refuse the directory
    (tmp_path / "history.db").mkdir()
    async with Node(single_node(tmp_path)) as node:
        await ask_for_history(node)
        first = await end(node)
        with pytest.raises(HistoryUnavailableError):
            await ended(node)
        (tmp_path / "history.db").rmdir()
        await until(lambda: not node.history.status().problem)
        assert await ended(node) == ([first], False)


async def test_a_damaged_file_is_replaced(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await ask_for_history(node)
        await end(node)
    (tmp_path / "history.db").write_bytes(b"nonsense" * 1000)
    async with Node(single_node(tmp_path)) as node:
        later = await end(node)
        assert await ended(node) == ([later], True)


async def test_a_new_cluster_does_not_use_the_file_of_an_earlier_one(tmp_path: Path) -> None:
    async with Node(single_node(tmp_path)) as node:
        await ask_for_history(node)
        await end(node)
    shutil.rmtree(tmp_path / "journal")
    (tmp_path / "state.db").unlink()
    async with Node(single_node(tmp_path)) as node:
        assert await ended(node) == ([], False)


async def test_runs_wait_in_the_queue_while_the_file_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise DiskError.of("history.db", "write", OSError(errno.ENOSPC, "No space left"))

    async with Node(single_node(tmp_path)) as node:
        await ask_for_history(node)
        first, second = await end(node), await end(node)
        await ended(node)
        with monkeypatch.context() as patch:
            patch.setattr(HistoryFile, "write", fail)
            third = await end(node)
            assert await ended(node) == ([first, second], True)
            assert "No space left" in node.history.status().problem
            await node.submit(DeleteHistory(first, DAY_MS))
            with pytest.raises(HistoryUnavailableError):  # the answer would have a deleted run
                await ended(node)
        assert await ended(node) == ([second, third], False)
        assert not node.history.status().problem


async def test_a_node_works_and_stops_while_the_file_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = replace(single_node(tmp_path), history=HistorySettings(queue_bytes=5_000))
    wakes, write = threading.Event(), HistoryFile.write
    async with Node(settings) as node:
        await ask_for_history(node)
        kept, deleted = await end(node), await end(node)
        await ended(node)
        monkeypatch.setattr(HistoryFile, "write", lambda *some: wakes.wait(120) and write(*some))
        await end(node, theme=8)
        with pytest.raises(HistoryUnavailableError):
            await ended(node)
        await node.submit(DeleteHistory(deleted, DAY_MS))
        await end(node, bytes(5_000))  # too much for the queue
        await checkpoint(node)
        assert node.history.status().queued_bytes == 0
        assert "does not respond" in node.history.status().problem
        wakes.set()
        await until(lambda: not node.history.status().problem)
        assert await ended(node) == ([kept], True)
        wakes.clear()
        await end(node)
    wakes.set()
    assert node.replica.checkpoints.index == node.machine.applied_index


async def test_the_oldest_details_give_way(tmp_path: Path) -> None:
    settings = replace(single_node(tmp_path), history=HistorySettings(size_bytes=4 * MIB))
    async with Node(settings) as node:
        await ask_for_history(node)
        ids = [await end(node, bytes(MIB // 2)) for _ in range(12)]
        assert await ended(node) == (ids, False)
        await until(lambda: node.history.status().size_bytes <= 4 * MIB)
        assert await ended(node) == (ids, False)
        assert await details(node, ids[0]) is None
        assert await details(node, ids[-1]) is not None


async def test_a_node_says_that_it_has_no_room_for_old_summaries(tmp_path: Path) -> None:
    settings = replace(single_node(tmp_path), history=HistorySettings(size_bytes=1))
    async with Node(settings) as node:
        await ask_for_history(node)
        assert node.history.status().short_ms is None
        await end(node)
        await until(lambda: node.history.status().short_ms is not None)
        assert await ended(node) == ([], True)


async def test_a_read_never_finds_an_expired_run() -> None:
    gateway = MemoryGateway()
    await gateway.start()
    gateway.submit(encode(SetPolicy(THEME, (("history", History.FULL + 1),))), lambda _: None)
    run = New(THEME, b"key", repeat_after_ms=0), Remove((THEME, b"key"), None)
    gateway.submit(encode(Txn(run)), lambda _: None)
    for days, count, causes in ((29, 1, []), (2, 0, ["expired"])):
        await gateway.memory.advance(days * DAY_MS, None)
        found = await gateway.history.read(lambda file: file.search(Query(), 60))
        assert (len(found.value.runs), [one.cause for one in found.gaps]) == (count, causes)
    assert gateway.history.status().short_ms is None
    await gateway.stop()


def with_a_short_log(settings: NodeSettings) -> NodeSettings:
    short = replace(settings.replica.checkpoint, log_bytes=1, log_bytes_max=100 * MIB)
    return replace(settings, replica=replace(settings.replica, checkpoint=short))


async def test_a_node_copies_what_a_snapshot_has_skipped(tmp_path: Path) -> None:
    *two, third = map(with_a_short_log, three_nodes(tmp_path))
    async with running([*two, third]) as (first, second, away):
        await ask_for_history(first)
        kept, deleted = await end(first), await end(first)
        assert await ended(away) == ([kept, deleted], False)
        await away.stop()
        await first.submit(DeleteHistory(deleted, DAY_MS))
        chunks = [bytes([number]) * MIB for number in range(10)]  # more than a frame
        large, small = await end(first, *chunks), await end(first)
        index = first.machine.applied_index
        await until(
            lambda: all(one.replica.member.log.base_index >= index for one in (first, second))
        )
        async with Node(third) as back:
            assert deleted not in (await ended(back))[0]
            assert back.replica.snapshots.installs
            await until(lambda: not back.history.status().gaps)
            assert await ended(back) == ([kept, large, small], False)
            assert (await details(back, large)).chunks == (b"call", *chunks)
