"""Packs and unpacks archives: saved data, built packages, and the source of earlier releases."""

import subprocess
import tarfile
from collections.abc import Iterable
from io import BytesIO
from pathlib import Path

ROOT = Path(__file__).parents[2]


def pack(paths: Iterable[Path], archive: Path) -> None:
    """Save files and folders under their last names, without their owner."""

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(archive, "w:xz") as files:
        for path in sorted(paths):
            files.add(path, path.name, filter=anonymous)


def unpack(archive: Path | bytes, folder: Path) -> None:
    data = archive if isinstance(archive, bytes) else archive.read_bytes()
    with tarfile.open(fileobj=BytesIO(data)) as files:
        files.extractall(folder, filter="data")


def unpack_commit(commit: str, folder: Path, *paths: str) -> None:
    """Unpack all files of a commit, or some paths. Tests that do this need `history`."""
    command = ["git", "archive", commit, *paths]
    unpack(subprocess.check_output(command, cwd=ROOT), folder)  # noqa: S603 - our own command
