"""Places for large values: a folder, or a bucket of S3. All methods block."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit
from urllib.request import url2pathname


class Store(Protocol):
    """Files with names such as `ship/9f86…`."""

    def put(self, name: str, data: bytes) -> None:
        """Write a file as a whole, so that it survives a power cut."""

    def get(self, name: str) -> bytes | None:
        """Read a file. Returns None if it does not exist."""

    def move(self, name: str, to: str) -> None:
        """Rename a file, and set its time to now."""

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        """Yield the files directly in a folder: the last part of the name, and the time."""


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


class Folder:
    """A folder that all workers and programs share."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __str__(self) -> str:
        return str(self._path)

    def put(self, name: str, data: bytes) -> None:
        path = self._path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=path.parent, prefix=".writing-") as aside:
            with Path(aside, "value").open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            Path(aside, "value").replace(path)
        self._sync(path)

    def get(self, name: str) -> bytes | None:
        try:
            return (self._path / name).read_bytes()
        except FileNotFoundError:
            return None

    def move(self, name: str, to: str) -> None:
        path = self._path / to
        path.parent.mkdir(exist_ok=True)
        os.utime(self._path / name)
        (self._path / name).replace(path)

    def delete(self, name: str) -> None:
        (self._path / name).unlink(missing_ok=True)

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        for one in (self._path / folder).glob("[!.]*"):
            yield one.name, one.stat().st_mtime

    def _sync(self, path: Path) -> None:
        """Make the name of a file durable, and the names of folders that may be new."""
        if os.name == "nt":
            return  # Windows cannot open folders
        for folder in (path.parent, self._path, self._path.parent):
            with suppress(PermissionError):  # of a parent that this user has not created
                descriptor = os.open(folder, os.O_RDONLY)
                try:
                    os.fsync(descriptor)
                finally:
                    os.close(descriptor)


class Bucket:
    """A bucket of S3, or of a compatible service. boto3 finds its credentials and address."""

    def __init__(self, bucket: str, prefix: str) -> None:
        if find_spec("boto3") is None:
            raise ValueError("large values in S3 need boto3: install the client's extra `s3`")
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""
        self._made: tuple[int, Any] | None = None  # the client, and the process that made it

    def __str__(self) -> str:
        return f"s3://{self._bucket}/{self._prefix}"

    @property
    def _s3(self) -> Any:  # noqa: ANN401 - boto3 has no types
        import boto3  # noqa: PLC0415 - slow, and optional

        if self._made is None or self._made[0] != os.getpid():  # a fork must not share sockets
            self._made = os.getpid(), boto3.session.Session().client("s3")
        return self._made[1]

    def _at(self, name: str) -> dict[str, str]:
        return {"Bucket": self._bucket, "Key": self._prefix + name}

    def put(self, name: str, data: bytes) -> None:
        self._s3.put_object(**self._at(name), Body=data)

    def get(self, name: str) -> bytes | None:
        s3 = self._s3
        try:
            found: bytes = s3.get_object(**self._at(name))["Body"].read()
        except s3.exceptions.NoSuchKey:
            return None
        return found

    def move(self, name: str, to: str) -> None:
        self._s3.copy_object(**self._at(to), CopySource=self._at(name))
        self.delete(name)

    def delete(self, name: str) -> None:
        self._s3.delete_object(**self._at(name))

    def files(self, folder: str) -> Iterator[tuple[str, float]]:
        prefix = f"{self._prefix}{folder}/"
        pages = self._s3.get_paginator("list_objects_v2")
        for page in pages.paginate(Bucket=self._bucket, Prefix=prefix, Delimiter="/"):
            for one in page.get("Contents", ()):
                yield one["Key"].removeprefix(prefix), one["LastModified"].timestamp()
