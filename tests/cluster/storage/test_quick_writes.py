"""Writes that the event loop makes without the journal's thread."""

import asyncio
import ctypes
import errno
import os
import struct
import threading
import time
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from ritornello_cluster.storage import journal, kernel_sync
from ritornello_cluster.storage.disk import OsDirectory
from ritornello_cluster.storage.errors import DiskError
from ritornello_cluster.storage.journal import Journal, JournalFiles
from ritornello_cluster.storage.records import Commit, Entry
from tests.cluster.storage import test_journal
from tests.cluster.storage.journal_model import IDENTITY
from tests.cluster.storage.test_journal import (
    SETTINGS,
    Answers,
    Gate,
    GatedFile,
    JournalRig,
    until,
)

rig = test_journal.rig


class QuickDisk:
    """Syncs like the kernel, in a thread of its own, so that the gate can delay it."""

    def __init__(self, gate: Gate, monkeypatch: pytest.MonkeyPatch) -> None:
        self.begun = 0  # syncs that the event loop has begun
        self.in_thread = 0  # syncs of the journal's thread
        self.gate = gate
        monkeypatch.setattr(journal, "LOOP_WRITE_S", 3600.0)  # a busy machine is no slow disk
        monkeypatch.setattr(GatedFile, "begin_sync", self.begin_sync)
        monkeypatch.setattr(gate, "sync", self.sync)

    def begin_sync(self, bell: int) -> bool:
        def ring() -> None:
            self.gate.syncs.wait(60)
            os.eventfd_write(bell, 1)

        self.begun += 1
        threading.Thread(target=ring).start()
        return True

    def sync(self, path: str) -> None:
        self.in_thread += threading.current_thread().name == "journal"
        Gate.sync(self.gate, path)


@pytest.fixture
def disk(rig: JournalRig, monkeypatch: pytest.MonkeyPatch) -> QuickDisk:
    return QuickDisk(rig.gate, monkeypatch)


async def test_a_write_needs_no_thread(rig: JournalRig, disk: QuickDisk) -> None:
    for number in range(20):
        rig.write(number)
        assert (disk.begun, rig.answers.got[number:]) == (number + 1, [])
        await rig.answers.wait(number + 1)
    assert (disk.begun, disk.in_thread) == (20, 0)
    assert rig.answers.got == [(number, None) for number in range(20)]
    counters = rig.journal.counters
    assert counters.writes == counters.frames == counters.fsyncs == 20
    assert sum(counters.fsync_s.buckets) == 20
    assert counters.bytes > 20 * 512
    await rig.journal.close()
    assert rig.recovered() == [10] * 20


async def test_writes_share_the_next_frame(rig: JournalRig, disk: QuickDisk) -> None:
    rig.gate.syncs.clear()
    for number in range(10):
        rig.write(number)
    await until(lambda: disk.begun == 1)
    for number in range(10, 20):  # during the sync
        rig.write(number)
    rig.gate.open()
    await rig.answers.wait(20)
    assert rig.answers.got == [(number, None) for number in range(20)]
    assert (disk.begun, disk.in_thread) == (2, 0)
    assert rig.journal.counters.frames == 2


async def test_flush_and_close_wait_for_earlier_writes(rig: JournalRig, disk: QuickDisk) -> None:
    rig.write(1)
    await rig.journal.flush()
    assert rig.answers.got == [(1, None)]
    rig.write(2)
    rig.write(3)
    await rig.journal.close()
    assert rig.answers.got == [(1, None), (2, None), (3, None)]
    assert rig.recovered() == [10, 10, 10]
    assert disk.begun == 2, "the thread has the last write, and seals the journal"


async def test_the_thread_has_large_writes_and_those_that_need_a_new_segment(
    rig: JournalRig, disk: QuickDisk
) -> None:
    rig.write(0, size_bytes=journal.LOOP_MAX_BYTES)
    await rig.answers.wait(1)
    assert disk.begun == 0
    for number in range(1, 140):  # a segment has room for less than 128 frames
        rig.write(number)
        await rig.answers.wait(number + 1)
    assert 130 < disk.begun < 139
    assert disk.in_thread > 1
    assert rig.answers.got == [(number, None) for number in range(140)]


async def test_a_hanging_disk_does_not_stop_the_event_loop(
    rig: JournalRig, disk: QuickDisk
) -> None:
    rig.gate.syncs.clear()
    rig.write(1)
    await until(lambda: disk.begun == 1)
    rig.write(2)
    flushed = asyncio.ensure_future(rig.journal.flush())
    await asyncio.sleep(0.05)
    assert rig.answers.got == []
    assert not flushed.done()
    assert rig.journal.waiting == 3
    assert rig.journal.stalled_s >= 0.05
    rig.gate.open()
    await flushed
    assert rig.answers.got == [(1, None), (2, None)]
    assert rig.journal.counters.frames == rig.journal.counters.fsyncs == 2
    assert (disk.begun, disk.in_thread) == (2, 0)


async def test_the_thread_takes_over_after_a_write_has_blocked_the_event_loop(
    rig: JournalRig, disk: QuickDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "SLOW_DISK_S", 3600.0)
    with monkeypatch.context() as slow:
        write = GatedFile.write
        slow.setattr(journal, "LOOP_WRITE_S", 0.005)
        slow.setattr(GatedFile, "write", lambda *all_: time.sleep(0.01) or write(*all_))
        rig.write(1)
        await rig.answers.wait(1)
    rig.write(2)
    await rig.answers.wait(2)
    assert (disk.begun, disk.in_thread) == (0, 2)

    monkeypatch.setattr(rig.journal, "_thread_until_s", 0.0)  # as after `SLOW_DISK_S`
    rig.write(3)
    await rig.answers.wait(3)
    assert (disk.begun, disk.in_thread) == (1, 2)
    await rig.journal.close()
    assert rig.recovered() == [10] * 3


@pytest.mark.parametrize(("step", "is_slow"), [("write", False), ("sync", False), ("sync", True)])
async def test_a_failure_fails_all_later_writes(
    rig: JournalRig, disk: QuickDisk, monkeypatch: pytest.MonkeyPatch, step: str, *, is_slow: bool
) -> None:
    if is_slow:  # the event loop writes, and the thread syncs
        monkeypatch.setattr(journal, "LOOP_WRITE_S", 0.0)

    def fail(*_: object) -> None:
        broken.undo()  # the disk recovers at once
        raise DiskError.of("the journal", step, OSError(errno.EIO, "Input/output error"))

    with monkeypatch.context() as broken:
        broken.setattr(GatedFile, step, fail)
        rig.gate.syncs.clear()
        rig.write(1)
        await until(lambda: disk.begun == 1 or bool(rig.answers.got))
        rig.write(2)
        rig.gate.open()
        await rig.answers.wait(2)
    rig.write(3)
    await rig.answers.wait(3)
    for _, error in rig.answers.got:
        assert isinstance(error, DiskError)
        assert error.errno == errno.EIO
    with pytest.raises(DiskError):
        await rig.journal.flush()
    with pytest.raises(DiskError):
        await rig.journal.close()
    assert (disk.begun, disk.in_thread) == (int(step == "sync" and not is_slow), 0)


@pytest.fixture(params=[3600.0, 0.0, None], ids=["quick", "slow", "not supported"])
async def real(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Journal, OsDirectory]]:
    """A journal on a real disk. The parameter says how long a write may take in the event loop."""
    if request.param is None:
        monkeypatch.setattr(kernel_sync, "_CALLS", {})
    monkeypatch.setattr(journal, "LOOP_WRITE_S", 3600.0 if request.param is None else request.param)
    monkeypatch.setattr(journal, "SLOW_DISK_S", 0.0)
    with OsDirectory(str(tmp_path)) as directory:
        files, _ = JournalFiles.open(directory, IDENTITY, SETTINGS)
        yield Journal(files, abort_gentle_create=directory.abort_gentle_create), directory


@pytest.mark.parametrize("fails", [False, True])
def test_the_kernel_syncs_and_rings_the_bell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, fails: bool
) -> None:
    call = kernel_sync._call  # noqa: SLF001 - no real disk fails on request

    def report_error(*arguments: object) -> int:
        count = call(*arguments)
        struct.pack_into("=q", arguments[4], 16, -errno.EIO)  # `res` of the `io_event`
        return count

    with OsDirectory(str(tmp_path)) as directory:
        file, bell = directory.create("file", 4096), os.eventfd(0)
        file.write(0, [b"data"])
        try:
            if not file.begin_sync(bell):
                assert ctypes.get_errno() in {errno.ENOSYS, errno.EPERM, errno.EAGAIN}
                pytest.skip("this machine allows no asynchronous I/O")
            assert os.eventfd_read(bell) == 1
            expected = pytest.raises(DiskError, match="Input/output") if fails else nullcontext()
            with monkeypatch.context() as patch, expected:
                patch.setattr(kernel_sync, "_call", report_error if fails else call)
                file.sync()
        finally:
            file.close()
            os.close(bell)


async def test_writes_on_a_real_disk(real: tuple[Journal, OsDirectory]) -> None:
    written, directory = real
    answers = Answers()
    for number in range(30):
        written.write([Entry(number + 2, 1, bytes(number)), Commit(1)], answers.then(number))
        await answers.wait(number + 1)
    assert answers.got == [(number, None) for number in range(30)]
    assert written.counters.fsyncs == 30
    await written.close()
    _, recovered = JournalFiles.read(directory)
    assert [len(command) for command, _, _ in recovered.entries] == list(range(30))
