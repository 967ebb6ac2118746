"""Connects to the server of a folder, and starts it if necessary.

The server is `ritornello_api.folder`. It locks `server.lock` for its whole life, and listens at
`server.sock` while it serves. It ends without connections, so each program keeps an idle one.
"""

import asyncio
import atexit
import logging
import os
import socket
import stat
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from ritornello.common.interpreter import python
from ritornello.common.log import Log
from ritornello.errors import FolderError
from ritornello.runs.lines import one_line
from ritornello.transport.aiohttp_internals import SocketConnector

_log = Log("ritornello.folder")

_WRITTEN = (
    "server.lock",
    "server.log",
    "server.sock",
    "console.hash",
    "console.token",
    "console.url",
)
_POLL_S = 0.05
_STARTS = 2  # the first server may be killed, or give way to a server that is ending
_ADDRESS_BYTES_MAX = 103  # the longest socket address on macOS, without the final zero
# SQLite opens no path above 504 bytes. A new folder leaves room for the names of temporary files.
_PATH_BYTES_MAX = 495
_NEW_PATH_BYTES_MAX = 450

_idle: dict[Path, socket.socket] = {}
_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


@atexit.register
def _close_idle() -> None:
    while _idle:
        _idle.popitem()[1].close()


def _disconnect_fork() -> None:
    """Disconnect a forked child, which must not keep alive a server that it never uses.

    Each socket is replaced with an unconnected socket, because uvloop would delay `close`.
    """
    for inherited in {connection.fileno() for connection in _sockets} - {-1}:
        with socket.socket(socket.AF_UNIX) as blank:
            os.dup2(blank.fileno(), inherited, inheritable=False)


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_disconnect_fork)


class FolderConnector(SocketConnector):
    """Connects all requests of a client to the folder's socket."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self.loss = ""  # the error while the folder is deleted or replaced
        self._journal: int | None = None  # kept open, so that no other directory gets its inode
        # The task that starts the server. All requests share it, and their timeouts do not end it.
        self._starting: asyncio.Task[None] | None = None

    async def connect_socket(self) -> socket.socket:
        try:
            while (connected := self._connect_to_same()) is None:
                if self._starting is None or self._starting.done():
                    self._starting = asyncio.create_task(_start(self._folder))
                    self._starting.add_done_callback(
                        lambda task: task.cancelled() or task.exception()
                    )
                await asyncio.shield(self._starting)
        except OSError as error:
            raise FolderError(f"cannot use the folder {self._folder}: {error}") from error
        return connected

    def _connect_to_same(self) -> socket.socket | None:
        """Connect, unless the folder's data was replaced.

        In new data, ids begin again, so a run would get the result of another run.
        """
        journal = self._folder / "journal"
        fd = self._journal
        if fd is not None and not (journal.exists() and os.path.samefile(fd, journal)):  # noqa: PTH121 - a descriptor
            self.loss = f"{self._folder} was deleted or replaced: restart this program"
            raise FolderError(self.loss)
        self.loss = ""

        connected = _connect(self._folder)
        if connected is None:
            return None
        if fd is None:
            self._journal = os.open(journal, os.O_RDONLY)
            weakref.finalize(self, os.close, self._journal).atexit = False
        _keep_server(self._folder)
        return connected


def _keep_server(folder: Path) -> None:
    """Replace the idle connection, which may lead to an earlier server."""
    if earlier := _idle.pop(folder, None):
        earlier.close()
    idle = _connect(folder)
    if idle and _idle.setdefault(folder, idle) is not idle:
        idle.close()  # another thread was faster


def _connect(folder: Path) -> socket.socket | None:
    """Connect, if a server listens. Raises `FolderError` if it could be another user's."""
    limit = _PATH_BYTES_MAX if os.path.lexists(folder / "state.db") else _NEW_PATH_BYTES_MAX
    if len(bytes(folder)) > limit:
        raise FolderError(
            f"the path {folder} is too long for SQLite: use at most {_NEW_PATH_BYTES_MAX} bytes"
        )
    folder.mkdir(0o700, parents=True, exist_ok=True)
    _require_private(folder)

    with socket.socket(socket.AF_UNIX) as connection, _address(folder / "server.sock") as address:
        connection.settimeout(0)
        if connection.connect_ex(address):
            return None

        _require_private(folder)  # the path may lead to another folder by now
        _log_console((folder / "console.url").read_text().strip(), folder / "console.token")
        connected = connection.dup()
        _sockets.add(connected)
        return connected


def _require_private(folder: Path) -> None:
    status = folder.stat()
    if status.st_uid != os.geteuid():
        raise FolderError(
            f"{folder} belongs to user {status.st_uid}: run this as that user, or name a new folder"
        )
    if _is_opened_by_kubernetes(folder, status.st_mode):
        folder.chmod(0o700)
    elif status.st_mode & 0o022:
        raise FolderError(f"other users can write to {folder}: protect it with `chmod 700`")


def _is_opened_by_kubernetes(folder: Path, mode: int) -> bool:
    """Whether Kubernetes has made the folder writable for a group.

    With `fsGroup`, each start of a pod lets a group write to all files, even to our lock.
    """
    lock = folder / "server.lock"
    marks = stat.S_ISGID | stat.S_IWGRP
    if mode & (marks | stat.S_IWOTH) != marks or not lock.exists():
        return False
    paths = (folder / name for name in (*_WRITTEN, "server.toml", "journal", "state.db"))
    owners = {path.lstat().st_uid for path in paths if os.path.lexists(path)}
    return owners == {os.geteuid()} and bool(lock.stat().st_mode & stat.S_IWGRP)


@contextmanager
def _address(path: Path) -> Iterator[bytes]:
    """The path of a socket, or a private link to it if the path is too long for an address."""
    if len(bytes(path)) <= _ADDRESS_BYTES_MAX:
        yield bytes(path)
        return
    fits = len(bytes(Path(gettempdir(), "tmp12345678/s"))) <= _ADDRESS_BYTES_MAX
    with TemporaryDirectory(dir=None if fits else "/tmp") as private:  # noqa: S108 - a new name
        link = Path(private, "s")
        link.symlink_to(path)
        yield bytes(link)


@cache  # once for each server
def _log_console(url: str, token_file: Path) -> None:
    # If the program has not configured logging, Python only shows warnings.
    level = logging.INFO if _log.hasHandlers() else logging.WARNING
    _log.log(
        level,
        "the console is at %s, and its token in %s",
        url,
        one_line(str(token_file)),
        extra={"code": "console_address"},
    )


async def _start(folder: Path) -> None:
    """Wait until a server listens. Raises `FolderError` if it cannot start."""
    children: list[threading.Thread] = []
    _claim(folder)

    with open(folder / "server.log", "a+", errors="replace", opener=_open_private) as log:  # noqa: ASYNC230 - a local file
        log_offset = 0
        while (connected := _connect(folder)) is None:
            if not any(child.is_alive() for child in children) and not _is_locked(folder):
                if len(children) == _STARTS:
                    log.seek(log_offset)
                    last_line = log.read().strip().rpartition("\n")[2] or "nothing"
                    raise FolderError(f"the server cannot start; {log.name} says: {last_line}")
                log_offset = log.seek(0, os.SEEK_END)
                children.append(_spawn(folder, log.fileno()))
            await asyncio.sleep(_POLL_S)
    connected.close()


def _claim(folder: Path) -> None:
    """Create the lock file, which marks the folder. Raises `FolderError` if a name is taken."""
    # Check the lock file last. Another program may be claiming the folder right now, and that
    # program creates the lock file before the other files.
    taken = [name for name in _WRITTEN if os.path.lexists(folder / name)]
    lock = folder / "server.lock"
    is_marked = lock.is_file() and lock.stat().st_size == 0
    if taken and not is_marked and not any(folder.glob("journal/segment-*")):
        raise FolderError(
            f"{folder / taken[0]} was not made by Ritornello, which needs that name: move it "
            "away, or use another folder"
        )
    os.close(_open_private(os.fspath(lock), os.O_WRONLY | os.O_CREAT))


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _is_locked(folder: Path) -> bool:
    with open(folder / "server.lock", "ab", opener=_open_private) as lock:
        try:
            os.lockf(lock.fileno(), os.F_TEST, 0)
        except BlockingIOError, PermissionError:
            return True
    return False


def _spawn(folder: Path, log: int) -> threading.Thread:
    """Start a server. Returns a thread that waits for it, so that it leaves no zombie."""
    if find_spec("ritornello_api") is None:
        raise FolderError(
            "a folder needs the extra `server`, which is the package `ritornello-server`: in a "
            "clone of Ritornello, run pip install . './sdk[server]'"
        )
    child = subprocess.Popen(  # noqa: S603 - our own module
        (python(), "-P", "-m", "ritornello_api.folder", folder),
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,  # Ctrl-C must not reach the server: other programs may use it
    )
    waiting = threading.Thread(target=child.wait, name="ritornello-server", daemon=True)
    waiting.start()
    return waiting
