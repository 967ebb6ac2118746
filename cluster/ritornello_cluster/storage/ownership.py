"""Tells a node's own files from foreign files with the same names.

A node replaces and removes files by name. So it begins only in a directory where all its file names
are free. Once it has begun there, it treats files with these names as its own. The exception is the
database of another program, which is always recognized.

Databases are recognized by their headers, because SQLite may change a file that it opens.
"""

import contextlib
import os
import re
import stat
from pathlib import Path

from ritornello_cluster.storage.disk import LOCK_NAME
from ritornello_cluster.storage.errors import ForeignFileError, disk_errors

_SUFFIX = "(-journal|-wal|-shm)?"
STATE_COPY = re.compile(rf"state\.db\.(copy|arrival)-([0-9]+|scrubbed)(\.part)?{_SUFFIX}")
_DATABASE = re.compile(rf"(state\.db(\.new)?|history\.db(\.scrubbed)?){_SUFFIX}")
_SEGMENT = re.compile("(segment|spare)-[0-9]{16}")
_ON_NEW_VOLUMES = "lost+found"

_MAGIC = b"SQLite format 3\0"
_HEADER_BYTES = 100
_SCHEMA_CHANGES = slice(40, 44)
_APPLICATION = slice(68, 72)
_OUR_APPLICATIONS = (b"Rtnl", b"Rtnh")  # the checkpoint and the history
_FIRST_PAGE_IN_LOG = 56  # after the headers of SQLite's log and of its first frame


def check_directory(directory: Path) -> None:
    """Raise `ForeignFileError` if a node could harm a file. Call this before creating any."""
    with disk_errors(os.fspath(directory), "list"):
        # List the journal last. Another node may be starting now, and it creates the journal's lock
        # before all other files.
        taken = [path for path in _entries(directory) if _has_our_name(path)]
        journal = _entries(directory / "journal")
        taken += [path for path in journal if path.name != _ON_NEW_VOLUMES]
        databases = (directory / "state.db", directory / "history.db")
        has_begun = any(map(_begins_journal, journal)) or any(map(_is_ours, databases))

    if has_begun:
        check_database(directory / "history.db")
    elif taken:
        raise ForeignFileError(os.fspath(taken[0]))


def check_database(path: Path) -> None:
    """Raise `ForeignFileError` for another program's database.

    Do not call this while the process has the file open: it would lose SQLite's locks.
    """
    if _application_of(path) not in (None, *_OUR_APPLICATIONS):
        raise ForeignFileError(os.fspath(path))


def _entries(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []


def _has_our_name(path: Path) -> bool:
    if path.name == "last-backup":
        return not _is_empty_file(path)
    return bool(_DATABASE.fullmatch(path.name) or STATE_COPY.fullmatch(path.name))


def _begins_journal(path: Path) -> bool:
    """Whether only a node would have made this file. A node's first file is the lock."""
    if path.name == LOCK_NAME:
        return _is_empty_file(path)
    return _SEGMENT.fullmatch(path.name) is not None


def _is_empty_file(path: Path) -> bool:
    status = path.lstat()
    return stat.S_ISREG(status.st_mode) and status.st_size == 0


def _is_ours(path: Path) -> bool:
    return _application_of(path) in _OUR_APPLICATIONS


def _application_of(path: Path) -> bytes | None:
    """The application id of a database; None if it has no tables, or is no readable database."""
    # The first tables of a new database may be only in its log.
    for file, offset in ((path, 0), (Path(f"{path}-wal"), _FIRST_PAGE_IN_LOG)):
        header = _header(file, offset)
        if header.startswith(_MAGIC) and any(header[_SCHEMA_CHANGES]):
            return header[_APPLICATION]
    return None


def _header(path: Path, offset: int) -> bytes:
    with contextlib.suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return os.pread(file.fileno(), _HEADER_BYTES, offset)
    return b""
