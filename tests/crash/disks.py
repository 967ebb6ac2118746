"""File systems that can lose power, freeze or fill up, and syncs that fail.

A `Disk` needs `root`, and `Faults` needs `cc`.
"""

import errno
import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.crash.processes import Server

# From linux/ext4.h. This request shuts the file system down: unflushed data is lost.
_EXT4_IOC_SHUTDOWN = 0x8004587D
_WITHOUT_LOG_FLUSH = 2
# From linux/fs.h
_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878

_SOURCE = Path(__file__).with_name("disk_faults.c")
_BLOCK = bytes(1 << 16)


def run(command: Sequence[str | Path], text: str = "") -> None:
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)  # noqa: S603 - ours
    if done.returncode:
        pytest.fail(f"{' '.join(map(str, command))}: {done.stderr.strip()}")


class Disk:
    """A mounted ext4 file system in an image file."""

    def __init__(self, image: Path, mount: Path, size_mib: int) -> None:
        self.image = image
        self.mount = mount
        self._is_mounted = False
        image.parent.mkdir(parents=True, exist_ok=True)
        with image.open("wb") as file:
            file.truncate(size_mib << 20)
        run(["mkfs.ext4", "-q", "-m0", image])
        self.attach()

    def attach(self) -> None:
        self.mount.mkdir(parents=True, exist_ok=True)
        run(["mount", "-o", "loop", self.image, self.mount])
        self._is_mounted = True

    def detach(self) -> None:
        if self._is_mounted:
            run(["umount", self.mount])
            self._is_mounted = False
            # A mount namespace that began meanwhile keeps the dead file system alive, and `mount`
            # would reuse it for the same file.
            copy = self.image.with_suffix(".copy")
            run(["cp", "--sparse=always", self.image, copy])
            copy.replace(self.image)

    def remove(self) -> None:
        """Unmount and delete the disk, even if a process still has files open on it."""
        if self._is_mounted:
            run(["umount", "-l", self.mount])
            self._is_mounted = False
        self.image.unlink()

    def cut_power(self) -> None:
        """Lose all data that was not synced. Every call fails until the disk is attached again."""
        descriptor = os.open(self.mount, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, struct.pack("I", _WITHOUT_LOG_FLUSH))
        finally:
            os.close(descriptor)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Block all writers. Not even SIGKILL ends a process before the thaw."""
        # Otherwise this would freeze the file system of the machine.
        assert self._is_mounted
        assert self.mount.is_mount()
        descriptor = os.open(self.mount, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _FIFREEZE, 0)
            try:
                yield
            finally:
                fcntl.ioctl(descriptor, _FITHAW, 0)
        finally:
            os.close(descriptor)

    def fill(self) -> Path:
        """Fill the disk with a ballast file. Delete that file to free the space."""
        ballast = self.mount / "ballast"
        with ballast.open("ab", buffering=0) as file:
            try:
                while True:
                    file.write(_BLOCK)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
        return ballast


class Faults:
    """A library that is preloaded into nodes. Its syncs fail, lie, wait, or kill the node."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._library = directory / "disk_faults.so"
        self._directory = directory
        run(["cc", "-shared", "-fPIC", "-O1", "-Wall", "-o", self._library, _SOURCE, "-ldl"])

    def preload(self, server: Server) -> None:
        """Load the library into a node the next time the node starts."""
        server.environment = {
            "LD_PRELOAD": os.fspath(self._library),
            "RITORNELLO_DISK_FAULTS": os.fspath(self._control(server)),
        }

    def set_fault(self, server: Server, what: str, part: str, first: int = 1) -> None:
        """Set what happens to syncs of paths that contain `part`.

        `what` is `fail`, `lie`, `kill`, `slow` or `hang`.
        The fault begins with the sync number `first` after the node's start.
        """
        control = self._control(server)
        fresh = control.with_suffix(".new")
        fresh.write_text(f"{what} {first} {part}")
        fresh.replace(control)

    def clear(self, server: Server) -> None:
        self._control(server).unlink(missing_ok=True)

    def _control(self, server: Server) -> Path:
        return self._directory / f"{server.name}.faults"
