"""A journal whose disk a test can hold up, or let fail."""

import asyncio
import os
import threading
import time
from pathlib import Path

import pytest

from ritornello_cluster.storage import disk
from ritornello_cluster.storage.disk import OsDirectory, OsFile
from ritornello_cluster.storage.errors import DiskError, StorageError
from ritornello_cluster.storage.journal import Journal, JournalFiles, JournalSettings, Then
from ritornello_cluster.storage.records import Entry
from tests.cluster.storage.journal_model import IDENTITY
from tests.macos import DATA_SYNC
from tests.support.waiting import until

SETTINGS = JournalSettings(
    segment_bytes=1 << 16, frame_max_bytes=1 << 20, spares_max=1, recycled_max=1
)


class Gate:
    """Blocks syncs and the creation of segments while it is closed."""

    def __init__(self) -> None:
        self.syncs = threading.Event()
        self.creates = threading.Event()
        self.fault: OSError | None = None  # raised by syncs
        self.create_fault: OSError | None = None
        self.sync_count = 0
        self.create_count = 0
        self.open()

    def open(self) -> None:
        self.syncs.set()
        self.creates.set()

    def sync(self, path: str) -> None:
        self.sync_count += 1
        assert self.syncs.wait(60)
        if self.fault is not None:
            raise DiskError.of(path, "sync", self.fault)


class GatedFile(OsFile):
    """A file whose sync waits for the gate."""

    gate: Gate

    def sync(self) -> None:
        self.gate.sync(self.path)
        super().sync()


class GatedDirectory(OsDirectory):
    """A directory of gated files."""

    def __init__(self, path: str, gate: Gate) -> None:
        super().__init__(path)
        self.gate = gate

    def open(self, name: str) -> OsFile:
        return self._gated(super().open(name))

    def create(self, name: str, size_bytes: int, *, gently: bool = False) -> OsFile:
        self.gate.create_count += 1
        assert self.gate.creates.wait(60)
        if self.gate.create_fault is not None:
            raise DiskError.of(f"{self.path}/{name}", "create", self.gate.create_fault)
        return self._gated(super().create(name, size_bytes, gently=gently))

    def _gated(self, file: OsFile) -> OsFile:
        gated = GatedFile(file.path, file._descriptor, file.size_bytes)  # noqa: SLF001 - a test's file
        gated.gate = self.gate
        return gated


class Answers:
    """Collects the answers to writes."""

    def __init__(self) -> None:
        self.got: list[tuple[int, StorageError | None]] = []
        self.turns: list[int] = []  # the event loop's turn in which each answer came
        self._turn = 0

    def then(self, number: int) -> Then:
        return lambda error: self._note(number, error)

    def _note(self, number: int, error: StorageError | None) -> None:
        if not self.turns or self._turn == 0:
            asyncio.get_running_loop().call_soon(self._end_turn)
            self._turn = 1 + max(self.turns, default=0)
        self.got.append((number, error))
        self.turns.append(self._turn)

    def _end_turn(self) -> None:
        self._turn = 0

    async def wait(self, count: int) -> None:
        await until(lambda: len(self.got) >= count)


class JournalRig:
    """A journal on a real disk, with a gate that can block it."""

    def __init__(self, path: Path, settings: JournalSettings = SETTINGS) -> None:
        self.gate = Gate()
        self.answers = Answers()
        self.directory = GatedDirectory(str(path), self.gate)
        self.files, _ = JournalFiles.open(self.directory, IDENTITY, settings)
        self.journal = Journal(self.files, abort_gentle_create=self.directory.abort_gentle_create)
        self._index = 1

    def write(self, number: int, size_bytes: int = 10) -> None:
        self._index += 1
        self.journal.write([Entry(self._index, 1, bytes(size_bytes))], self.answers.then(number))

    async def hold_a_sync(self) -> None:
        """Block the thread in a sync, so that further writes wait."""
        self.gate.syncs.clear()
        count = self.gate.sync_count
        self.write(-1)
        await until(lambda: self.gate.sync_count > count)

    async def write_into_the_spare_segment(self) -> None:
        """Fill the first segment and a part of the spare segment, in six writes."""
        for number in range(6):
            self.write(number, size_bytes=15_000)
            await self.journal.flush()

    def recovered(self) -> list[int]:
        """Sizes of all commands on disk. The journal must be closed."""
        files, recovered = JournalFiles.open(self.directory, IDENTITY, SETTINGS)
        files.close()
        return [len(command) for command, _, _ in recovered.entries]


def slow_upkeep(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the creation of segments slow."""
    fdatasync = getattr(os, DATA_SYNC)

    def slow(descriptor: int) -> None:
        if threading.current_thread().name == "journal-upkeep":
            time.sleep(0.1)
        fdatasync(descriptor)

    monkeypatch.setattr(os, DATA_SYNC, slow)
    monkeypatch.setattr(disk, "_ZEROS", bytes(4096))
    monkeypatch.setattr(disk, "_PIECE_BYTES", 4096)
