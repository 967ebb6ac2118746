"""The journal's threads, on a real disk."""

import asyncio
import errno
import logging
import shutil
import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from ritornello_cluster.storage import journal
from ritornello_cluster.storage.disk import Buffer, OsDirectory, OsFile
from ritornello_cluster.storage.errors import (
    ClosedError,
    DiskError,
    DiskFullError,
    RefusedError,
    StorageError,
    TooLargeError,
)
from ritornello_cluster.storage.journal import (
    Journal,
    JournalFiles,
    JournalSettings,
)
from ritornello_cluster.storage.records import Base, Commit, Entry, Record, Truncate, Vote
from tests.cluster.storage.journal_model import IDENTITY, Model
from tests.cluster.storage.journal_rig import (
    SETTINGS,
    GatedDirectory,
    GatedFile,
    JournalRig,
    slow_upkeep,
)
from tests.support.waiting import until

pytestmark = pytest.mark.live


async def test_answered_writes_are_on_disk(rig: JournalRig) -> None:
    for number in range(50):
        rig.write(number, size_bytes=number)
    await rig.answers.wait(50)
    assert rig.answers.got == [(number, None) for number in range(50)]
    await rig.journal.close()
    assert rig.recovered() == list(range(50))


async def test_writes_are_answered_only_after_the_sync(rig: JournalRig) -> None:
    await rig.hold_a_sync()
    await asyncio.sleep(0.02)
    assert rig.answers.got == []
    rig.gate.open()
    await rig.answers.wait(1)


async def test_writes_that_arrive_during_a_sync_share_one_frame(rig: JournalRig) -> None:
    await rig.hold_a_sync()
    for number in range(100):
        rig.write(number)
    assert rig.journal.waiting == 101
    rig.gate.open()
    await rig.answers.wait(101)
    assert [number for number, _ in rig.answers.got] == [-1, *range(100)]
    assert rig.journal.counters.frames == 2
    assert rig.journal.counters.fsyncs == 2
    assert rig.journal.waiting == 0
    # All writes of a frame are answered in one turn of the event loop.
    assert len(set(rig.answers.turns[1:])) == 1


async def test_a_shared_frame_has_a_limited_size(rig: JournalRig) -> None:
    await rig.hold_a_sync()
    for number in range(6):
        rig.write(number, size_bytes=400_000)  # a frame has room for two writes
    rig.gate.open()
    await rig.answers.wait(7)
    assert rig.journal.counters.frames == 1 + 3
    assert [number for number, _ in rig.answers.got] == [-1, *range(6)]


async def test_a_write_that_is_too_large_for_a_frame_takes_several(rig: JournalRig) -> None:
    await rig.hold_a_sync()
    rig.write(1)
    # A frame has room for two of these entries.
    records = [Entry(index, 1, bytes(400_000)) for index in range(4, 9)]
    rig.journal.write([*records, Commit(8)], rig.answers.then(2))
    rig.journal.write([Entry(9, 1, bytes(10))], rig.answers.then(3))
    rig.gate.syncs.set()
    await rig.answers.wait(4)
    assert rig.answers.got == [(-1, None), (1, None), (2, None), (3, None)]
    assert rig.journal.counters.frames == rig.journal.counters.fsyncs == 1 + 1 + 3 + 1
    await rig.journal.close()
    assert rig.recovered() == [10, 10, *[400_000] * 5, 10]


async def test_a_large_write_is_answered_after_its_last_sync(
    rig: JournalRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = [Entry(index, 1, bytes(700_000)) for index in range(2, 5)]
    steps: list[int] = []

    def sync(_: str) -> None:
        steps.append(len(rig.answers.got))
        if len(steps) == 6:  # each record needs two syncs: for its segment and its frame
            raise DiskError.of("/", "sync", OSError(errno.EIO, "Input/output error"))

    await until(lambda: not rig.files.wants_reclaim)
    monkeypatch.setattr(rig.gate, "sync", sync)
    rig.journal.write(records, rig.answers.then(1))
    await rig.answers.wait(1)
    assert steps == [0] * 6
    assert isinstance(rig.answers.got[0][1], DiskError)


async def test_a_kill_between_the_frames_of_a_write_leaves_its_first_records(
    rig: JournalRig,
    tmp_path: Path,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before: list[Record] = [Entry(index, 1, b"old") for index in range(2, 6)]
    rig.journal.write(before, rig.answers.then(1))
    await rig.answers.wait(1)
    # A new leader replaces entries 4 and 5. The new entries are committed, and all but one are in a
    # checkpoint.
    records: list[Record] = [Vote(2, "viola"), Truncate(4)]
    records += [Entry(index, 2, bytes(500_000)) for index in range(4, 10)]
    records += [Commit(9), Base(8, 2)]
    left: list[Path] = []

    def sync(_: str) -> None:
        left.append(tmp_path_factory.mktemp("left"))
        shutil.copytree(tmp_path, left[-1], dirs_exist_ok=True)

    await until(lambda: not rig.files.wants_reclaim)
    monkeypatch.setattr(rig.gate, "sync", sync)
    rig.journal.write(records, rig.answers.then(2))
    await rig.answers.wait(2)
    await rig.journal.close()
    begun = Model().after(before)
    beginnings = [begun.after(records[:count]).recovered() for count in range(len(records) + 1)]
    counts = []
    for path in left:
        with OsDirectory(str(path)) as directory:
            files, recovered = JournalFiles.open(directory, IDENTITY, SETTINGS)
            files.close()
            counts.append(beginnings.index(recovered))
    # First, only a new segment is synced. Then each frame adds two large entries.
    assert list(dict.fromkeys(counts)) == [0, 4, 6, len(records)]


async def test_a_failed_sync_is_never_retried(rig: JournalRig) -> None:
    await rig.hold_a_sync()
    rig.write(1)
    rig.gate.fault = OSError(errno.EIO, "Input/output error")
    rig.gate.open()
    await rig.answers.wait(2)
    count = rig.gate.sync_count
    rig.gate.fault = None
    rig.write(2)
    await rig.answers.wait(3)
    assert [number for number, _ in rig.answers.got] == [-1, 1, 2]
    for _, error in rig.answers.got:
        assert isinstance(error, DiskError)
        assert error.errno == errno.EIO
    assert rig.gate.sync_count == count
    with pytest.raises(DiskError):
        await rig.journal.flush()
    with pytest.raises(DiskError):
        await rig.journal.close()
    assert rig.gate.sync_count == count


async def test_invalid_and_oversized_records_break_the_journal(tmp_path: Path) -> None:
    for number, (records, kind) in enumerate(
        [
            ([Entry(77, 1, b"")], RefusedError),
            ([Entry(2, 1, bytes(2 << 20))], TooLargeError),
            ([object()], RefusedError),
        ]
    ):
        path = tmp_path / str(number)
        path.mkdir()
        rig = JournalRig(path)
        rig.journal.write(records, rig.answers.then(0))  # type: ignore[arg-type]
        rig.write(1)
        await rig.answers.wait(2)
        for _, error in rig.answers.got:
            assert isinstance(error, kind)
        with pytest.raises(kind):
            await rig.journal.close()
        rig.directory.close()


async def test_an_unexpected_error_in_the_thread_fails_all_writes(
    rig: JournalRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(rig.gate, "sync", fail)
    rig.write(1)
    await rig.answers.wait(1)
    error = rig.answers.got[0][1]
    assert isinstance(error, StorageError)
    assert isinstance(error.__cause__, ZeroDivisionError)
    monkeypatch.undo()
    rig.write(2)
    await rig.answers.wait(2)
    assert rig.answers.got[1] == (2, error)


async def test_a_failing_callback_does_not_stop_the_others(rig: JournalRig) -> None:
    told: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))

    def fail(_: StorageError | None) -> None:
        raise ZeroDivisionError

    await rig.hold_a_sync()
    rig.journal.write([Commit(1)], fail)
    rig.write(1)
    rig.gate.open()
    await rig.answers.wait(2)
    assert rig.answers.got == [(-1, None), (1, None)]
    assert len(told) == 1


async def test_flush(rig: JournalRig) -> None:
    await rig.journal.flush()
    assert rig.journal.counters.frames == 0
    rig.write(1)
    await rig.journal.flush()
    assert rig.answers.got == [(1, None)]
    assert rig.journal.counters.frames == 1
    abandoned = asyncio.ensure_future(rig.journal.flush())
    await asyncio.sleep(0)
    abandoned.cancel()
    await rig.journal.flush()


async def test_close_completes_waiting_writes(rig: JournalRig) -> None:
    await rig.hold_a_sync()
    for number in range(3):
        rig.write(number)
    closing = asyncio.ensure_future(rig.journal.close())
    await asyncio.sleep(0)
    rig.write(3)  # too late
    await asyncio.sleep(0)
    assert isinstance(rig.answers.got[0][1], ClosedError)
    rig.gate.open()
    await closing
    await rig.journal.close()
    assert rig.answers.got[1:] == [(-1, None), (0, None), (1, None), (2, None)]
    with pytest.raises(ClosedError):
        await rig.journal.flush()
    assert rig.recovered() == [10] * 4


async def test_a_stalled_sync_is_measured(rig: JournalRig) -> None:
    assert rig.journal.stalled_s == 0
    await rig.hold_a_sync()
    await asyncio.sleep(0.05)
    rig.write(1)
    assert rig.journal.stalled_s >= 0.05
    rig.gate.open()
    await rig.answers.wait(2)
    assert rig.journal.stalled_s == 0


@pytest.mark.parametrize(("owner", "call"), [(GatedFile, "write"), (GatedDirectory, "remove")])
async def test_the_event_loop_goes_on_while_the_disk_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, call: str
) -> None:
    hangs, goes_on, real = threading.Event(), threading.Event(), getattr(owner, call)

    def hang(*arguments: object) -> None:
        hangs.set()
        assert goes_on.wait(20), "the event loop has waited"
        real(*arguments)

    rig = JournalRig(tmp_path, replace(SETTINGS, segment_min_bytes=8192))
    with rig.directory:
        await until(lambda: not rig.files.wants_reclaim)
        monkeypatch.setattr(owner, call, hang)
        # A spare segment is removed if it is too small for a write.
        rig.write(1, size_bytes=10 if call == "write" else 10_000)
        await until(hangs.is_set)
        assert rig.journal.size_bytes > 0
        assert rig.journal.stalled_s > 0
        goes_on.set()
        await rig.journal.close()
    assert rig.answers.got == [(1, None)]


async def test_an_idle_journal_notices_that_its_disk_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "PROBE_S", 0.01)
    goes_on = threading.Event()
    with OsDirectory(str(tmp_path)) as directory:
        files, _ = JournalFiles.open(directory, IDENTITY, SETTINGS)
        idle = Journal(files, probe=lambda: goes_on.wait(60))
        await until(lambda: idle.stalled_s > 0.05)
        goes_on.set()
        await until(lambda: idle.stalled_s == 0)
        await idle.close()


async def test_counters(rig: JournalRig) -> None:
    for number in range(5):
        rig.write(number)
        await rig.journal.flush()
    counters = rig.journal.counters
    assert counters.writes == 10
    assert counters.frames == counters.fsyncs == 5
    # Each write also covers the rest of the page in which it ends.
    assert counters.bytes == 3072 + 2560 + 2048 + 1536 + 1024
    assert sum(counters.fsync_s.buckets) == 5
    assert 0 < counters.fsync_s.total < 5


async def test_spare_segments_are_created_while_writes_continue(rig: JournalRig) -> None:
    await until(lambda: not rig.files.wants_reclaim)
    rig.gate.creates.clear()
    await rig.write_into_the_spare_segment()
    assert len(rig.answers.got) == 6
    assert rig.files.wants_reclaim
    rig.gate.open()
    rig.write(6)
    await until(lambda: not rig.files.wants_reclaim)
    assert rig.journal.size_bytes == 3 << 16


async def test_segments_are_recycled_in_the_background(rig: JournalRig) -> None:
    size_bytes = []
    for index in range(2, 60):
        records: list[Record] = [Entry(index, 1, bytes(15_000)), Commit(index)]
        records.append(Base(index, 1))
        rig.journal.write(records, rig.answers.then(index))
        await rig.journal.flush()
        size_bytes.append(rig.journal.size_bytes)
    await until(lambda: not rig.files.wants_reclaim)
    assert rig.journal.size_bytes == 2 << 16
    assert {error for _, error in rig.answers.got} == {None}
    assert rig.journal.upkeep_error is None


async def test_a_full_disk_only_prevents_spare_segments(rig: JournalRig) -> None:
    await until(lambda: not rig.files.wants_reclaim)
    rig.gate.creates.clear()
    await rig.write_into_the_spare_segment()
    rig.gate.create_fault = OSError(errno.ENOSPC, "No space left on device")
    rig.gate.open()
    await until(lambda: rig.journal.upkeep_error is not None)
    assert isinstance(rig.journal.upkeep_error, DiskFullError)
    for number in range(6, 30):
        rig.write(number)
        await rig.journal.flush()
    assert {error for _, error in rig.answers.got} == {None}
    # Two segments were created before the disk was full.
    # After that, the journal tried once or twice to create a spare segment, not at each write.
    assert rig.gate.create_count in {3, 4}


async def test_writes_wait_while_the_disk_is_full(
    rig: JournalRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "FULL_RETRY_S", 0.01)
    rig.gate.create_fault = OSError(errno.ENOSPC, "No space left on device")
    rig.gate.open()
    for number in range(30):  # more than the spare segments have room for
        rig.write(number, size_bytes=15_000)
    await until(lambda: rig.journal.full_error is not None)
    await asyncio.sleep(0)  # answers to earlier writes may still be in the loop's queue
    answered = len(rig.answers.got)
    await asyncio.sleep(0.05)
    assert len(rig.answers.got) == answered < 30
    rig.gate.create_fault = None
    await rig.answers.wait(30)
    assert rig.answers.got == [(number, None) for number in range(30)]
    assert rig.journal.full_error is None


async def test_a_journal_closes_while_it_waits_for_space(rig: JournalRig) -> None:
    rig.gate.create_fault = OSError(errno.ENOSPC, "No space left on device")
    rig.gate.open()
    for number in range(30):
        rig.write(number, size_bytes=15_000)
    await until(lambda: rig.journal.full_error is not None)
    with pytest.raises(DiskFullError):
        await rig.journal.close()
    assert isinstance(rig.answers.got[-1][1], DiskFullError)


async def test_each_reason_for_missing_spare_segments_is_logged_once(
    rig: JournalRig, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "UPKEEP_RETRY_S", 0.0)
    await until(lambda: not rig.files.wants_reclaim)
    rig.gate.creates.clear()
    await rig.write_into_the_spare_segment()
    rig.gate.create_fault = OSError(errno.ENOSPC, "No space left on device")
    rig.gate.open()

    async def retry(times: int) -> None:
        count = rig.gate.create_count
        while rig.gate.create_count < count + times:
            rig.write(0)
            await rig.journal.flush()

    await retry(4)
    rig.gate.create_fault = OSError(errno.EDQUOT, "Disk quota exceeded")
    await retry(4)
    rig.gate.create_fault = None
    await retry(1)
    await until(lambda: len(caplog.records) == 3)
    assert {record.levelno for record in caplog.records} == {logging.WARNING}
    full, quota, over = (record.getMessage() for record in caplog.records)
    assert "No space left on device" in full
    assert "Disk quota exceeded" in quota
    assert "spare segments again" in over


async def test_closing_does_not_wait_for_a_spare_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    slow_upkeep(monkeypatch)
    rig = JournalRig(tmp_path, JournalSettings(segment_bytes=1 << 20))
    rig.write(1)
    await rig.answers.wait(1)
    await until(lambda: any(name.startswith("preparing-") for name in rig.directory.names()))
    await rig.journal.close()
    assert rig.directory.names() == ["segment-0000000000000001"]
    assert rig.journal.upkeep_error is None
    assert caplog.records == []
    assert rig.recovered() == [10]
    rig.directory.close()


async def test_the_threads_end_after_the_event_loop_closed(tmp_path: Path) -> None:
    """A node may stop without closing its journal."""

    async def begin() -> JournalRig:
        rig = JournalRig(tmp_path)
        await rig.hold_a_sync()
        return rig

    rig = await asyncio.to_thread(lambda: asyncio.run(begin()))
    rig.gate.open()
    for thread in rig.journal._threads:  # noqa: SLF001
        await asyncio.to_thread(thread.join, 10)
        assert not thread.is_alive()
    assert rig.recovered() == [10]
    rig.directory.close()


def test_large_commands_are_written_without_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[Buffer] = []
    write = OsFile.write

    def spy(self: OsFile, offset: int, buffers: Sequence[Buffer]) -> None:
        seen.extend(buffers)
        write(self, offset, buffers)

    with OsDirectory(str(tmp_path)) as directory:
        files, _ = JournalFiles.open(directory, IDENTITY, SETTINGS)
        monkeypatch.setattr(OsFile, "write", spy)
        commands = [bytes(10_000), bytes(20_000)]
        files.append([Entry(2, 1, commands[0]), Entry(3, 1, commands[1]), Commit(2)])
        assert [any(buffer is command for buffer in seen) for command in commands] == [True, True]
        files.close()
