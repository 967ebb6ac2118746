"""All commands refuse an unusable directory with the same exit status, and change nothing."""

import asyncio
import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from ritornello_api.process.statuses import ExitStatus, disk_status
from ritornello_api.server import serve
from ritornello_api.settings import ServerSettings
from ritornello_cluster import MisalignedError, Node
from ritornello_cluster.offline.disk import read_checkpoint
from ritornello_cluster.storage.errors import (
    DamagedError,
    DiskError,
    LockedError,
    OldLibraryError,
    StorageError,
)
from tests.api.commands.disks import alone, contents, grow, names, run
from tests.api.servers import HTTP

pytestmark = pytest.mark.live


Words = Callable[[Path, Path], tuple[str | Path, ...]]

# The arguments of each command. The first directory is the one that the command should refuse.
# The second has the data of an intact node, which some commands need as well.
COMMANDS: dict[str, Words] = {
    "backup": lambda one, _: (
        *("backup", "--data-directory", one),
        *("--output", one.with_name("backup.db")),
    ),
    "recover": lambda one, _: ("recover", "--data-directory", one),
    "recover to": lambda one, old: ("recover", "--data-directory", old, "--salvage", one),
    "restore": lambda one, old: (
        *("restore", "--data-directory", one),
        *("--from", old / "state.db"),
    ),
}
each_command = pytest.mark.parametrize("command", COMMANDS)


@each_command
async def test_a_running_node_is_refused(tmp_path: Path, old: Path, command: str) -> None:
    running = tmp_path / "running"
    async with Node(alone(running)) as node:
        await node.wait_until_ready()
        result = await asyncio.to_thread(run, *COMMANDS[command](running, old))
    assert result.exit_code == ExitStatus.IN_USE
    assert f"the data directory {running} is in use by another process" in result.stderr
    assert "stop its node first" in result.stderr
    assert result.stdout == ""
    assert names(tmp_path) == ["old", "running"]


@each_command
def test_a_file_is_refused(tmp_path: Path, old: Path, command: str) -> None:
    (tmp_path / "file").write_text("precious", encoding="utf-8")
    result = run(*COMMANDS[command](tmp_path / "file", old))
    assert result.exit_code == ExitStatus.SETTINGS
    assert "the data directory cannot be used: " in result.stderr
    assert f"{tmp_path}/file" in result.stderr
    assert "Not a directory" in result.stderr
    assert (tmp_path / "file").read_text(encoding="utf-8") == "precious"


@each_command
async def test_the_directory_of_another_user_is_refused(
    tmp_path: Path, old: Path, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tests may run as root, so the errors of the operating system are simulated."""
    theirs = tmp_path / "theirs"
    await grow(theirs)
    before = contents(theirs)
    for name in ("open", "listdir", "scandir", "stat"):
        monkeypatch.setattr(os, name, deny_access(theirs, getattr(os, name)))
    result = await asyncio.to_thread(run, *COMMANDS[command](theirs, old))
    monkeypatch.undo()
    assert result.exit_code == ExitStatus.SETTINGS, result.output
    assert "the data directory cannot be used: " in result.stderr
    assert "Permission denied" in result.stderr
    assert contents(theirs) == before
    assert names(tmp_path) == ["old", "theirs"]


def deny_access(directory: Path, function: Callable[..., object]) -> Callable[..., object]:
    """Wrap a function of `os`, so that it denies access to a directory and everything in it."""

    def refuse(path: object, *more: object, **others: object) -> object:
        if isinstance(path, str | Path) and directory in (Path(path), *Path(path).parents):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return function(path, *more, **others)

    return refuse


@pytest.mark.parametrize("command", ["backup", "recover"])
@pytest.mark.parametrize("name", ["empty", "gone"])
def test_a_directory_without_a_node_is_refused(tmp_path: Path, command: str, name: str) -> None:
    (tmp_path / "empty").mkdir()
    result = run(*COMMANDS[command](tmp_path / name, tmp_path))
    assert result.exit_code == ExitStatus.SETTINGS
    assert f"there is no node in {tmp_path / name}" in result.stderr
    assert "volume is mounted" in result.stderr
    assert names(tmp_path) == ["empty"]


@pytest.mark.parametrize("command", ["restore", "recover to"])
def test_the_files_of_a_stopped_node_are_not_overwritten(
    tmp_path: Path, old: Path, command: str
) -> None:
    other = tmp_path / "other"
    asyncio.run(grow(other))
    result = run(*COMMANDS[command](other, old))
    assert result.exit_code == ExitStatus.SETTINGS
    assert "is not empty (it has history.db, journal, state.db" in result.stderr
    assert read_checkpoint(other / "state.db").machine.session_count == 12


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (LockedError("data"), ExitStatus.IN_USE),
        (DamagedError("data", "it is empty"), ExitStatus.DISK),
        (MisalignedError("the checkpoint is missing"), ExitStatus.DISK),
        (OldLibraryError("SQLite", "3.7.17", (3, 15, 0)), ExitStatus.SETTINGS),
        *(
            (DiskError.of("data", "open", OSError(number, os.strerror(number))), status)
            for status, numbers in {
                ExitStatus.SETTINGS: (
                    *(errno.EACCES, errno.EPERM, errno.EROFS),
                    *(errno.ENOENT, errno.ENOTDIR, errno.ELOOP),
                ),
                ExitStatus.NODE_FAILED: (errno.EIO, errno.ENOSPC, errno.EMFILE),
            }.items()
            for number in numbers
        ),
    ],
    ids=str,
)
def test_the_status_of_an_error(error: StorageError | MisalignedError, status: ExitStatus) -> None:
    assert disk_status(error) is status


def test_a_full_disk_is_not_reported_as_damage(
    tmp_path: Path, old: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "posix_fallocate", full)
    settings = ServerSettings(alone(tmp_path / "new"), http=HTTP)
    assert serve(settings) == ExitStatus.NODE_FAILED
    assert "No space left on device" in caplog.text
    for command in ("restore", "recover to"):
        result = run(*COMMANDS[command](tmp_path / command, old))
        assert result.exit_code == ExitStatus.NODE_FAILED
        assert "No space left on device" in result.stderr
