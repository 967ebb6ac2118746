"""Errors of the journal and the checkpoint.

StorageError
├── DamagedError       a file has invalid content: refuse to start, never start empty
├── OtherVersionError  a file was written by a later release, or by a much older one
├── WrongIdentityError a file belongs to another node or another cluster
├── ForeignFileError   a file has one of our names, but another program made it
├── LockedError        another process uses the directory
├── DiskError          an operation of the operating system failed; see `errno`
│   └── DiskFullError  ... because there is no space
├── OldLibraryError    a system library is too old
├── TooLargeError      data exceeds a limit, and was not written
├── RefusedError       records contradict the journal, and were not written
└── ClosedError        used after `close`
"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from ritornello_cluster.error_text import reason_of

# Errors of a failing device, and of a damaged file system. Only Linux has EUCLEAN.
_FAILING = {errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO)}


class StorageError(Exception):
    """Base class of all errors that storage raises on purpose."""


class DamagedError(StorageError):
    def __init__(self, path: str, problem: str, offset: int | None = None) -> None:
        place = path if offset is None else f"{path} at byte {offset}"
        super().__init__(f"{place} is damaged: {problem}")
        self.path = path
        self.problem = problem
        self.offset = offset


class OtherVersionError(StorageError):
    def __init__(self, path: str, version: int, supported: int, oldest: int = 0) -> None:
        readable = f"{oldest} to {supported}" if oldest else supported
        super().__init__(
            f"{path} has format version {version}, but this release only reads {readable}: "
            "start the release that wrote it"
        )
        self.path = path
        self.version = version
        self.supported = supported


class LaterLevelError(OtherVersionError):
    """The cluster's level is higher than this release supports."""

    def __init__(self, path: str, level: int, supported: int) -> None:
        StorageError.__init__(
            self,
            f"{path} belongs to a cluster of level {level}, but this release only supports level "
            f"{supported}: start a later release",
        )
        self.path = path
        self.version = level
        self.supported = supported


class WrongIdentityError(StorageError):
    def __init__(self, path: str, found: object, expected: object) -> None:
        super().__init__(
            f"{path} belongs to {found}, not to {expected}: attach the right disk, or correct "
            "node.id or node.cluster_id. `restore --node-id` makes a disk for another name"
        )
        self.path = path


class ForeignFileError(StorageError):
    def __init__(self, path: str) -> None:
        super().__init__(
            f"{path} does not belong to this node, which needs its name: move it away, or use "
            "another directory"
        )
        self.path = path


class LockedError(StorageError):
    def __init__(self, path: str) -> None:
        super().__init__(f"{path} is in use by another process")
        self.path = path


class DiskError(StorageError):
    """Wraps an `OSError`. `DiskError.of` chooses the class by its errno."""

    def __init__(self, path: str, operation: str, error: OSError) -> None:
        super().__init__(f"cannot {operation} {path}: {error.strerror or reason_of(error)}")
        self.path = path
        self.operation = operation
        self.errno = error.errno

    @property
    def is_failing(self) -> bool:
        """Whether the disk itself fails. False if space, permissions or descriptors are missing."""
        return self.errno in _FAILING

    @classmethod
    def of(cls, path: str, operation: str, error: OSError) -> Self:
        full = error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
        kind = DiskFullError if full else DiskError
        return kind(path, operation, error)  # type: ignore[return-value]


class DiskFullError(DiskError):
    """No space left, or over a quota. Freeing space helps."""


@contextmanager
def disk_errors(path: str, operation: str) -> Iterator[None]:
    """Raise an `OSError` of the block as a `DiskError`."""
    try:
        yield
    except OSError as error:
        raise DiskError.of(path, operation, error) from error


class OldLibraryError(StorageError):
    def __init__(self, library: str, version: str, oldest: tuple[int, ...]) -> None:
        needed = ".".join(map(str, oldest))
        super().__init__(
            f"this Python uses {library} {version}, but {needed} or later is needed: install a "
            "newer one, or use another Python"
        )


class TooLargeError(StorageError):
    def __init__(self, what: str, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"{what} has {size_bytes} bytes, the limit is {limit_bytes}")
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class ClosedError(StorageError):
    def __init__(self, path: str) -> None:
        super().__init__(f"{path} is closed")
        self.path = path


class RefusedError(StorageError):
    """The records contradict the journal, because of a defect in the program that wrote them."""
