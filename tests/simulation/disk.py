"""A disk in memory that can lose data that was not synced.

A `VirtualDirectory` outlives the processes that use it, but not their open files. After `kill` or
`power_loss`, open files raise `Crashed`, and the directory can be used again.

    kill()          the process ends; all written data is kept
    power_loss()    any part of the data that was not synced is lost: each sector has its last
                    durable content or that of any later write; each new name is kept or lost

    crash_after(n)  the n-th operation from now on does none, a part or all of its work, and raises
                    `Crashed`; all later operations raise it too, until `kill` or `power_loss`
    fail_next(...)  an operation raises `DiskError`; after a failed sync the data can still be read,
                    but no later sync makes it durable, as on Linux
"""

import errno
import os
from collections.abc import Sequence
from enum import StrEnum
from random import Random

from ritornello_cluster.storage.disk import Buffer
from ritornello_cluster.storage.errors import DiskError

SECTOR_BYTES = 512


class Crashed(BaseException):
    """The process has ended. Not an `Exception`, so that `except Exception` does not catch it."""


class Operation(StrEnum):
    """Operations of a disk, which are counted and can fail."""

    OPEN = "open"
    READ = "read"
    WRITE = "write"
    SYNC = "sync"
    CREATE = "create"
    RENAME = "rename"
    REMOVE = "remove"
    SYNC_DIRECTORY = "sync the directory"


class _Content:
    """The content of a file, independent of its name."""

    __slots__ = ("bytes", "dirty", "forgotten")

    def __init__(self, size_bytes: int) -> None:
        self.bytes = bytearray(size_bytes)
        # Older contents that a sector can have after a power loss: the durable content, and the
        # content after each later write except for the last.
        self.dirty: dict[int, list[bytes]] = {}
        # Contents of sectors whose sync failed. Later syncs do not make these sectors durable.
        self.forgotten: dict[int, list[bytes]] = {}

    def write(self, offset: int, data: bytes) -> None:
        end = offset + len(data)
        for sector in range(offset // SECTOR_BYTES, -(-end // SECTOR_BYTES)):
            begin = sector * SECTOR_BYTES
            # If a sector's sync failed, the sector can be synced again only after a new write.
            versions = self.dirty.get(sector) or self.forgotten.pop(sector, [])
            versions.append(bytes(self.bytes[begin : begin + SECTOR_BYTES]))
            self.dirty[sector] = versions
        self.bytes[offset:end] = data

    def fail_sync(self) -> None:
        self.forgotten.update(self.dirty)
        self.dirty.clear()

    def lose(self, random: Random) -> None:
        # Lose all, none, or a part of the sectors.
        chance = random.choice((0.0, 0.1, 0.5, 0.9, 1.0))
        for sectors in (self.dirty, self.forgotten):
            for sector, versions in sectors.items():
                if random.random() < chance:
                    begin = sector * SECTOR_BYTES
                    self.bytes[begin : begin + SECTOR_BYTES] = random.choice(versions)
            sectors.clear()


# A change of a file's name: the file, and its new name (None: the file is removed).
_Change = tuple[_Content, str | None]


class VirtualFile:
    """An open file of one process."""

    __slots__ = ("_content", "_directory", "_is_open", "_process_number", "path")

    def __init__(self, directory: VirtualDirectory, path: str, content: _Content) -> None:
        self.path = path
        self._directory = directory
        self._process_number = directory.process_number
        self._content = content
        self._is_open = True

    @property
    def size_bytes(self) -> int:
        return len(self._content.bytes)

    def read(self, offset: int, size_bytes: int) -> bytes:
        if self._begin(Operation.READ):
            raise self._directory.crash()
        return bytes(memoryview(self._content.bytes)[offset : offset + size_bytes])

    def write(self, offset: int, buffers: Sequence[Buffer]) -> None:
        data = b"".join(buffers)
        if offset + len(data) > len(self._content.bytes):
            raise AssertionError(f"a write goes beyond the end of {self.path}")
        random = self._directory.random
        try:
            is_crash = self._begin(Operation.WRITE)
        except DiskError:
            self._content.write(offset, data[: random.randint(0, len(data))])
            raise
        if is_crash:
            self._content.write(offset, data[: random.randint(0, len(data))])
            raise self._directory.crash()
        self._content.write(offset, data)

    def is_replaced_at(self, _path: str) -> bool:
        return False

    def sync(self) -> None:
        try:
            is_crash = self._begin(Operation.SYNC)
        except DiskError:
            self._content.fail_sync()
            raise
        if not is_crash or self._directory.random.random() < 0.5:
            self._content.dirty.clear()
        if is_crash:
            raise self._directory.crash()

    def close(self) -> None:
        self._directory.check_process(self._process_number)
        self._is_open = False

    def _begin(self, operation: Operation) -> bool:
        if not self._is_open:
            raise AssertionError(f"{self.path} is used after it was closed")
        self._directory.check_process(self._process_number)
        return self._directory.begin(operation, self.path)


class VirtualDirectory:
    """A `ritornello_cluster.storage.disk.Directory` that can crash and lose data."""

    def __init__(self, random: Random | None = None, path: str = "/virtual") -> None:
        self.path = path
        self.random = random or Random(0)
        self.operations = 0
        """Number of operations so far."""
        self.process_number = 0
        """Number of the process that uses the directory."""
        self._files: dict[str, _Content] = {}
        self._durable_files: dict[str, _Content] = {}
        self._changes: list[_Change] = []  # changes of names since the last sync
        self._crash_at: int | None = None
        self._is_crashed = False
        self._faults: dict[Operation, int] = {}

    # A `Directory`

    def names(self) -> list[str]:
        self.check_process(self.process_number)
        return sorted(self._files)

    def open(self, name: str) -> VirtualFile:
        if self.begin(Operation.OPEN, self._path(name)):
            raise self.crash()
        return VirtualFile(self, self._path(name), self._find(name, Operation.OPEN))

    def create(self, name: str, size_bytes: int, *, gently: bool = False) -> VirtualFile:  # noqa: ARG002
        path = self._path(name)
        is_crash = self.begin(Operation.CREATE, path)
        if name in self._files:
            raise DiskError.of(path, "create", _os_error(errno.EEXIST))
        if is_crash:
            size_bytes = self.random.randint(0, size_bytes)
        content = _Content(size_bytes)
        self._change((content, name), is_crash=is_crash)
        return VirtualFile(self, path, content)

    def rename(self, old: str, new: str) -> None:
        is_crash = self.begin(Operation.RENAME, self._path(old))
        content = self._find(old, Operation.RENAME)
        self._change((content, new), is_crash=is_crash)

    def remove(self, name: str) -> None:
        is_crash = self.begin(Operation.REMOVE, self._path(name))
        content = self._find(name, Operation.REMOVE)
        self._change((content, None), is_crash=is_crash)

    def sync(self) -> None:
        is_crash = self.begin(Operation.SYNC_DIRECTORY, self.path)
        if not is_crash or self.random.random() < 0.5:
            self._durable_files = dict(self._files)
            self._changes.clear()
        if is_crash:
            raise self.crash()

    # Crashes and errors

    def kill(self) -> None:
        """End the process. The machine keeps running, so no written data is lost."""
        self.process_number += 1
        self.heal()
        self._crash_at = None
        self._is_crashed = False

    def power_loss(self, random: Random | None = None) -> None:
        """Cut the power of the machine."""
        random = random or self.random
        self.kill()
        prefix = random.randint(0, len(self._changes))
        is_ordered = random.random() < 0.5
        files = self._durable_files
        for number, change in enumerate(self._changes):
            if number < prefix if is_ordered else random.random() < 0.5:
                _apply(files, change)
        self._changes.clear()
        for content in files.values():
            content.lose(random)
        self._files = dict(files)

    def crash_after(self, operations: int) -> None:
        """End the process during the n-th operation from now. Then call `kill` or `power_loss`."""
        self._crash_at = self.operations + operations

    def fail_next(self, operation: Operation, number: int) -> None:
        """Let the next operation of this kind fail with this errno."""
        self._faults[operation] = number

    def heal(self) -> None:
        """Cancel the errors that have not occurred yet."""
        self._faults.clear()

    # Direct changes by a test

    def content(self, name: str) -> bytearray:
        """The bytes of a file, which a test can change to damage the file."""
        return self._files[name].bytes

    def put(self, name: str, data: bytes) -> None:
        """Create or replace a file, durably."""
        content = _Content(0)
        content.bytes[:] = data
        self._files[name] = self._durable_files[name] = content

    def lose_file(self, name: str) -> None:
        """Delete a file, durably."""
        del self._files[name]
        self._durable_files.pop(name, None)

    def copy(self) -> VirtualDirectory:
        """Another disk with the same files, all durable."""
        other = VirtualDirectory(Random(self.random.random()), self.path)
        for name, content in self._files.items():
            other.put(name, bytes(content.bytes))
        return other

    # Used by `VirtualFile`

    def check_process(self, process_number: int) -> None:
        """Raise `Crashed` if the process with this number has ended."""
        if self._is_crashed or process_number != self.process_number:
            raise Crashed

    def begin(self, operation: Operation, path: str) -> bool:
        """Count an operation, and raise its planned error. Returns whether the process crashes."""
        self.check_process(self.process_number)
        self.operations += 1
        if self._crash_at is not None and self.operations >= self._crash_at:
            return True
        number = self._faults.pop(operation, None)
        if number is not None:
            raise DiskError.of(path, operation, _os_error(number))
        return False

    def crash(self) -> Crashed:
        """End the process, and return the exception to raise."""
        self._is_crashed = True
        return Crashed()

    def _find(self, name: str, operation: Operation) -> _Content:
        content = self._files.get(name)
        if content is None:
            raise DiskError.of(self._path(name), operation, _os_error(errno.ENOENT))
        return content

    def _change(self, change: _Change, *, is_crash: bool) -> None:
        if not is_crash or self.random.random() < 0.5:
            _apply(self._files, change)
            self._changes.append(change)
        if is_crash:
            raise self.crash()

    def _path(self, name: str) -> str:
        return f"{self.path}/{name}"


def _apply(files: dict[str, _Content], change: _Change) -> None:
    content, new_name = change
    # The file may still have an earlier name, if a change in between was lost.
    for name in [name for name, other in files.items() if other is content]:
        del files[name]
    if new_name is not None:
        files[new_name] = content


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
