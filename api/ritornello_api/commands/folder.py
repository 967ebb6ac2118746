"""Reaches the data of `App(folder=...)`, whose server starts and ends at any time."""

import contextlib
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

from ritornello_api.commands.refusals import CommandError
from ritornello_cluster.offline.disk import JOURNAL
from ritornello_cluster.storage.errors import disk_errors

SOCKET = "server.sock"  # relative, because the folder's path may be too long for an address
_POLL_S = 0.05


@contextlib.contextmanager
def inside(folder: Path) -> Iterator[bool]:
    """Change into a folder, and yield whether it has a server. None starts or ends meanwhile."""
    with contextlib.ExitStack() as stack:
        with disk_errors(os.fspath(folder), "open"):
            if not (folder / JOURNAL).is_dir():
                raise CommandError(f"{folder} has no runs; name the folder of `App(folder=...)`")
            stack.enter_context(contextlib.chdir(folder))
            if (owner := Path().stat().st_uid) != os.geteuid():
                raise CommandError(f"{folder} belongs to user {owner}: run this as that user")
            lock = os.open("server.lock", os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, lock)

        # While this process holds the lock, no server can start. If a server holds the lock, an
        # open connection keeps that server running.
        while not _take(lock):
            with socket.socket(socket.AF_UNIX) as idle:
                if idle.connect_ex(SOCKET) == 0:
                    yield True
                    return
            time.sleep(_POLL_S)
        yield False


def _take(lock: int) -> bool:
    try:
        os.lockf(lock, os.F_TLOCK, 0)
    except BlockingIOError, PermissionError:
        return False
    return True
