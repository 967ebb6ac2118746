"""The real disk implements the storage protocols."""

import errno
import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from ritornello_cluster.storage import disk
from ritornello_cluster.storage.disk import OsDirectory, make_directory
from ritornello_cluster.storage.errors import ClosedError, DiskError, DiskFullError, LockedError
from tests.macos import DATA_SYNC, WRITE

HOLD = """
import sys
from contextlib import nullcontext
from ritornello_cluster.storage.disk import OsDirectory
directory = OsDirectory(sys.argv[1])
print("held", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[OsDirectory]:
    with OsDirectory(str(tmp_path)) as opened:
        yield opened


def test_files_can_be_listed_renamed_and_removed(directory: OsDirectory) -> None:
    assert directory.names() == []
    for name in ("b", "a"):
        directory.create(name, 4096).close()
    assert directory.names() == ["a", "b"]
    directory.rename("a", "c")
    directory.rename("c", "b")
    directory.sync()
    assert directory.names() == ["b"]
    directory.remove("b")
    assert directory.names() == []


def test_a_new_file_is_allocated_and_zeroed(directory: OsDirectory, tmp_path: Path) -> None:
    size_bytes = (9 << 20) + 4096  # written in several pieces, with several syncs
    file = directory.create("new", size_bytes)
    assert file.size_bytes == size_bytes
    assert not any(file.read(0, size_bytes))
    status = (tmp_path / "new").stat()
    assert status.st_size == size_bytes
    assert status.st_blocks * 512 >= size_bytes
    assert status.st_mode & 0o077 == 0
    file.close()


def test_writing_and_reading(directory: OsDirectory) -> None:
    file = directory.create("file", 8192)
    file.write(100, (b"one", bytearray(b"two"), memoryview(b"three"), b""))
    file.sync()
    assert file.read(99, 13) == b"\0onetwothree\0"
    assert file.read(8190, 100) == b"\0\0"
    assert file.read(9000, 10) == b""
    file.close()
    again = directory.open("file")
    assert again.size_bytes == 8192
    assert again.read(100, 3) == b"one"
    again.close()
    again.close()


def test_a_write_can_have_more_buffers_than_a_system_call_takes(directory: OsDirectory) -> None:
    buffers = [number.to_bytes(2, "little") for number in range(3000)]
    file = directory.create("file", 8192)
    file.write(7, buffers)
    assert file.read(7, 6000) == b"".join(buffers)
    file.close()


@pytest.mark.parametrize("most", [1, 2, 3, 5, 1000])
def test_short_writes_are_continued(
    directory: OsDirectory, monkeypatch: pytest.MonkeyPatch, most: int
) -> None:
    pwrite = os.pwrite

    def short(descriptor: int, data: list[bytes] | bytes, offset: int) -> int:
        joined = data if isinstance(data, bytes) else b"".join(data)
        return pwrite(descriptor, joined[:most], offset)

    file = directory.create("file", 4096)
    monkeypatch.setattr(os, WRITE, short)
    file.write(3, (b"ab", b"", b"cdef", b"", b"g"))
    assert file.read(2, 9) == b"\0abcdefg\0"
    file.close()


def test_a_write_that_makes_no_progress_fails(
    directory: OsDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = directory.create("file", 4096)
    monkeypatch.setattr(os, WRITE, lambda *_: 0)
    file.write(0, (b"",))
    with pytest.raises(DiskError) as refused:
        file.write(0, (b"", b"x"))
    assert refused.value.errno == errno.EIO
    file.close()


def test_short_reads_are_continued(directory: OsDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    pread = os.pread
    file = directory.create("file", 4096)
    file.write(0, (b"abcdefg",))
    monkeypatch.setattr(os, "pread", lambda fd, size, offset: pread(fd, min(size, 3), offset))
    assert file.read(1, 6) == b"bcdefg"
    file.close()


def test_an_open_directory_is_locked(directory: OsDirectory, tmp_path: Path) -> None:
    with pytest.raises(LockedError, match=str(tmp_path)):
        OsDirectory(str(tmp_path))
    directory.close()
    OsDirectory(str(tmp_path)).close()


@pytest.mark.live
def test_the_lock_is_released_when_its_process_is_killed(tmp_path: Path) -> None:
    root = Path(disk.__file__).parents[2]
    with subprocess.Popen(  # noqa: S603 - our own
        [sys.executable, "-c", HOLD, str(tmp_path)],
        cwd=root,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(LockedError):
            OsDirectory(str(tmp_path))
        holder.kill()
    OsDirectory(str(tmp_path)).close()


def test_errors_name_the_file_and_keep_the_errno(directory: OsDirectory, tmp_path: Path) -> None:
    directory.create("there", 4096).close()
    with pytest.raises(DiskError, match=f"cannot create {tmp_path}/there: File exists") as exists:
        directory.create("there", 4096)
    assert exists.value.errno == errno.EEXIST
    assert exists.value.operation == "create"
    for operation in (directory.open, directory.remove):
        with pytest.raises(DiskError, match=f"{tmp_path}/missing") as missing:
            operation("missing")
        assert missing.value.errno == errno.ENOENT
    with pytest.raises(DiskError, match="rename to other"):
        directory.rename("missing", "other")
    with pytest.raises(DiskError, match="cannot open"):
        OsDirectory(str(tmp_path / "nowhere"))


def test_only_regular_files_are_opened(directory: OsDirectory, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("/etc/hostname")
    for name in ("pipe", "link"):
        with pytest.raises(DiskError):
            directory.open(name)


def test_a_closed_file_refuses_all_operations(directory: OsDirectory) -> None:
    file = directory.create("file", 4096)
    file.close()
    for use in (
        lambda: file.read(0, 1),
        lambda: file.write(0, (b"x",)),
        file.sync,
    ):
        with pytest.raises(ClosedError, match=file.path):
            use()


@pytest.mark.parametrize("code", [errno.EIO, errno.EINVAL, errno.ENOTSUP, errno.ENOTTY])
def test_macos_uses_a_plain_sync_only_if_the_file_system_has_no_full_one(
    directory: OsDirectory, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    plain: list[int] = []
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        patch.setattr(fcntl, "fcntl", refuse)
        patch.setattr(os, "fsync", plain.append)
        with pytest.raises(DiskError) if code == errno.EIO else nullcontext():
            directory.sync()
    assert len(plain) == (code != errno.EIO)


def test_a_file_that_does_not_fit_on_the_disk_is_removed(
    directory: OsDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate" if sys.platform == "linux" else WRITE, refuse)
    with pytest.raises(DiskFullError, match="No space left"):
        directory.create("new", 4096)
    assert directory.names() == []


@pytest.mark.live
def test_creating_a_file_gently_can_be_aborted(
    directory: OsDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    pieces = []
    fdatasync = getattr(os, DATA_SYNC)

    def sync(descriptor: int) -> None:
        pieces.append(descriptor)
        if len(pieces) == 2:
            directory.abort_gentle_create()
        fdatasync(descriptor)

    monkeypatch.setattr(os, DATA_SYNC, sync)
    with pytest.raises(ClosedError):
        directory.create("new", 5 << 20, gently=True)
    assert len(pieces) == 2
    assert directory.names() == []
    directory.create("waited for", 5 << 20).close()


def test_the_names_of_created_directories_are_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[tuple[str, Path]] = []
    mkdir, fsync = Path.mkdir, os.fsync

    def make(self: Path, mode: int, *, exist_ok: bool) -> None:
        done.append(("made", self))
        mkdir(self, mode, exist_ok=exist_ok)

    def sync(descriptor: int) -> None:
        done.append(("synced", Path(f"/dev/fd/{descriptor}").readlink()))
        fsync(descriptor)

    monkeypatch.setattr(Path, "mkdir", make)
    monkeypatch.setattr(os, "fsync", sync)
    make_directory(str(tmp_path / "a" / "b"))
    expected = [
        ("made", tmp_path / "a"),
        ("synced", tmp_path),
        ("made", tmp_path / "a" / "b"),
        ("synced", tmp_path / "a"),
    ]
    assert done == expected
    make_directory(str(tmp_path / "a" / "b"))
    assert done == expected


def test_created_directories_are_private_to_their_owner(tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    (tmp_path / "there").chmod(0o750)
    before = os.umask(0o022)
    try:
        make_directory(str(tmp_path / "there" / "a" / "b"))
    finally:
        os.umask(before)
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.rglob("*")}
    assert modes == {"there": 0o750, "a": 0o700, "b": 0o700}


def test_the_error_names_the_directory_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DiskError, match=f"cannot create {tmp_path}/file/a/b: Not a directory"):
        make_directory(str(tmp_path / "file" / "a" / "b"))
