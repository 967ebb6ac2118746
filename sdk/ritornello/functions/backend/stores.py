"""Places for large values: a folder, or a bucket of S3. All methods block."""

import atexit
import errno
import os
import shutil
import tempfile
import time
from collections.abc import Hashable, Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit
from urllib.request import url2pathname

from ritornello.functions.log import log
from ritornello.system.files import sync_file

WRITERS = ".writers"  # the folder of `store_writers`, in that of each function
_WRITING = ".writing-"
_WRITE_MAX_S = 86_400.0  # an older unfinished file belongs to a writer that was killed
# The user may not open the folder, or its file system cannot sync folders.
_CANNOT_SYNC = frozenset((errno.EACCES, errno.EPERM, errno.EINVAL, errno.ENOTSUP, errno.EROFS))

# With boto3's defaults, a silent server would hold a call for five minutes.
CONNECT_S = 5.0
SILENCE_S = 10.0
_ATTEMPTS = 3


class Store(Hashable, Protocol):
    """Files with names such as `ship/9f86…`."""

    def put(self, name: str, data: bytes) -> None:
        """Write a file as a whole, so that it survives a power cut."""

    def get(self, name: str) -> bytes | None:
        """Read a file. Returns None if it does not exist."""

    def move(self, name: str, to: str) -> None:
        """Rename a file, if it exists, and set its time to now."""

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        """Yield the files directly in a folder: the last part of the name, and the time.

        This begins a clean-up, so the store also deletes what killed writers have left there.
        """


def store_at(place: str | os.PathLike[str]) -> Store:
    """The store at a path or URL. Raises ValueError."""
    text = os.fspath(place)
    scheme, has_scheme, rest = text.strip().partition("://")
    if not has_scheme and text.strip():
        return Folder(Path(text).expanduser().absolute())
    if scheme.lower() == "file":
        return Folder(Path(url2pathname(urlsplit(text.strip()).path)))
    bucket, _, prefix = rest.partition("/")
    if scheme.lower() != "s3" or not bucket:
        raise ValueError(f"large_values is {text!r}; write a folder, or s3://bucket/prefix")
    return Bucket(bucket, prefix.strip("/"))


_stand_ins: dict[tuple[str, str], Store] = {}  # by the test's server and the app's store


def stand_in_for(store: Store | None, server: str) -> Store | None:
    """The store that a test uses instead of an app's own.

    Usually a new folder. If the app's folder is temporary, the test gets a copy of it, or the
    folder itself if it is empty.
    """
    if store is None:
        return None

    key = server, str(store)
    if key not in _stand_ins:
        path = Path(str(store)).resolve()
        temporary = Path(tempfile.gettempdir()).resolve()
        is_temporary = isinstance(store, Folder) and temporary in path.parents
        if not is_temporary or any(path.glob("*")):
            store = Folder(Path(tempfile.mkdtemp(prefix="ritornello-")))
            atexit.register(shutil.rmtree, str(store), ignore_errors=True)
            if is_temporary:  # the test may have prepared it
                markers = shutil.ignore_patterns(WRITERS)  # no other cluster uses the copy
                shutil.copytree(path, str(store), ignore=markers, dirs_exist_ok=True)
        _stand_ins[key] = store
    return _stand_ins[key]


class Folder:
    """A folder that all workers and programs share."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._has_existed = False  # whether this process has written or read a value there

    def __str__(self) -> str:
        return str(self._path)

    def put(self, name: str, data: bytes) -> None:
        if self._has_existed and not self._path.exists():
            log.warning(
                "%s has vanished with its large values, and was recreated. Restore them, or their "
                "runs will fail. The store needs a path that persists across deployments",
                self,
                extra={"code": "store_recreated"},
            )
        path = self._path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        self._has_existed = True

        with tempfile.TemporaryDirectory(dir=path.parent, prefix=_WRITING) as aside:
            with Path(aside, "value").open("wb") as file:
                file.write(data)
                file.flush()
                sync_file(file.fileno())
            Path(aside, "value").replace(path)
        self._sync(path)

    def get(self, name: str) -> bytes | None:
        try:
            data = (self._path / name).read_bytes()
        except FileNotFoundError:
            return None
        self._has_existed = True
        return data

    def move(self, name: str, to: str) -> None:
        path = self._path / to
        path.parent.mkdir(exist_ok=True)
        with suppress(FileNotFoundError):  # another clean-up was faster
            os.utime(self._path / name)
            (self._path / name).replace(path)

    def delete(self, name: str) -> None:
        (self._path / name).unlink(missing_ok=True)

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        try:
            paths = list((self._path / folder).iterdir())  # `glob` would hide errors
        except FileNotFoundError:
            return
        for path in paths:
            try:
                time_s = path.stat().st_mtime
            except FileNotFoundError:  # a writer or another clean-up has moved it
                continue
            if not path.name.startswith(_WRITING):
                yield path.name, time_s
            elif time_s < time.time() - _WRITE_MAX_S:
                shutil.rmtree(path, ignore_errors=True)

    def _sync(self, path: Path) -> None:
        """Make the name of a file durable, and the names of folders that may be new."""
        if os.name == "nt":
            return  # Windows cannot open folders
        for folder in (path.parent, self._path, self._path.parent):
            try:
                descriptor = os.open(folder, os.O_RDONLY)
                try:
                    sync_file(descriptor)
                finally:
                    os.close(descriptor)
            except OSError as error:
                if error.errno not in _CANNOT_SYNC:
                    raise


class Bucket:
    """A bucket of S3, or of a compatible service. boto3 finds its credentials and address."""

    def __init__(self, bucket: str, prefix: str) -> None:
        if find_spec("boto3") is None:
            raise ValueError("large values in S3 need boto3: install the client's extra `s3`")
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""
        self._made: tuple[int, Any] | None = None  # the client, and the process that made it
        self._has_warned = False

    def __str__(self) -> str:
        return f"s3://{self._bucket}/{self._prefix}"

    @property
    def _s3(self) -> Any:  # noqa: ANN401 - boto3 has no types
        if self._made is None or self._made[0] != os.getpid():  # a fork must not share sockets
            self._made = os.getpid(), _s3_client()
        return self._made[1]

    def _at(self, name: str) -> dict[str, str]:
        return {"Bucket": self._bucket, "Key": self._prefix + name}

    def put(self, name: str, data: bytes) -> None:
        self._s3.put_object(**self._at(name), Body=data)

    def get(self, name: str) -> bytes | None:
        s3 = self._s3
        try:
            data: bytes = s3.get_object(**self._at(name))["Body"].read()
        except s3.exceptions.NoSuchKey:
            return None
        except s3.exceptions.ClientError as error:
            # Without s3:ListBucket, S3 gives this error for a missing file too.
            if _code_of(error) != "AccessDenied":
                raise
            exists = self._has(name)
            if exists:
                raise
            if exists is None and not self._has_warned:
                self._has_warned = True
                log.warning(
                    "%s denied access to %s, so it is treated as missing. Allow s3:GetObject, and "
                    "s3:ListBucket to tell missing files from forbidden ones",
                    self,
                    name,
                    extra={"code": "store_forbidden"},
                )
            return None
        return data

    def _has(self, name: str) -> bool | None:
        """Whether a file exists. None if the user may not list files."""
        s3 = self._s3
        key = self._prefix + name
        try:
            page = s3.list_objects_v2(Bucket=self._bucket, Prefix=key, MaxKeys=1)
        except s3.exceptions.ClientError as error:
            if _code_of(error) != "AccessDenied":
                raise
            return None
        return any(file["Key"] == key for file in page.get("Contents", ()))

    def move(self, name: str, to: str) -> None:
        s3 = self._s3
        try:
            s3.copy_object(**self._at(to), CopySource=self._at(name))
        except s3.exceptions.ClientError:  # services differ in their error for a missing source
            if self._has(name) is not False:
                raise
            return  # another clean-up was faster
        self.delete(name)

    def delete(self, name: str) -> None:
        self._s3.delete_object(**self._at(name))

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        prefix = f"{self._prefix}{folder}/"
        pages = self._s3.get_paginator("list_objects_v2")
        for page in pages.paginate(Bucket=self._bucket, Prefix=prefix, Delimiter="/"):
            for file in page.get("Contents", ()):
                yield file["Key"].removeprefix(prefix), file["LastModified"].timestamp()


def _s3_client() -> Any:  # noqa: ANN401 - boto3 has no types
    import boto3  # noqa: PLC0415 - slow, and optional
    import botocore.config  # noqa: PLC0415
    import botocore.session  # noqa: PLC0415
    from botocore.utils import conditionally_calculate_md5  # noqa: PLC0415

    session = botocore.session.get_session()
    # Google and Backblaze refuse boto3's newer checksums, and Object Lock needs one: send MD5.
    for setting in ("request_checksum_calculation", "response_checksum_validation"):
        session.set_config_variable(setting, "when_required")
    session.register("before-call.s3.PutObject", conditionally_calculate_md5)
    config = botocore.config.Config(
        connect_timeout=CONNECT_S,
        read_timeout=SILENCE_S,
        retries={"total_max_attempts": session.get_config_variable("max_attempts") or _ATTEMPTS},
    )
    return boto3.session.Session(botocore_session=session).client("s3", config=config)


def _code_of(error: Any) -> str:  # noqa: ANN401 - boto3 has no types
    return str(error.response.get("Error", {}).get("Code"))
