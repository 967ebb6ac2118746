"""Backups in S3, as `PREFIX/CLUSTER/TIME-ENTRY-RANDOM.db`. Other objects are never changed.

Backups are ordered by their last entry of the log, so a wrong clock cannot make an old one the
newest. boto3 finds the credentials and the address of the service.
"""

import contextlib
import filecmp
import posixpath
import re
import secrets
import sys
import tempfile
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import click

from ritornello_api.commands.refusals import BackupError, CommandError
from ritornello_cluster.storage.errors import disk_errors
from ritornello_cluster.storage.state_file import Summary

_NAME = re.compile(r"\d{4}-\d\d-\d\dT\d\d-\d\d-\d\dZ-(?P<entry>\d+)-[0-9a-f]{8}\.db")
_CURE = "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_ENDPOINT_URL and the bucket's policy"


class Stored(NamedTuple):
    """A backup in a bucket."""

    entry: int
    key: str

    @property
    def folder(self) -> str:
        return posixpath.dirname(self.key)


class Bucket:
    """A prefix or one backup in a bucket. All methods raise `CommandError`."""

    def __init__(self, name: str, path: str) -> None:
        try:
            import boto3  # noqa: PLC0415 - slow, and optional
            from botocore.config import Config  # noqa: PLC0415
            from botocore.session import get_session  # noqa: PLC0415
            from botocore.utils import conditionally_calculate_md5  # noqa: PLC0415
        except ImportError as error:
            raise CommandError("S3 needs boto3: install the server's extra `s3`") from error

        self._name = name
        self._path = path
        self.is_one_backup = path.endswith(".db")
        session = get_session()
        # Google and Backblaze refuse boto3's newer checksums, and Object Lock needs one: send MD5.
        for setting in ("request_checksum_calculation", "response_checksum_validation"):
            session.set_config_variable(setting, "when_required")
        for call in ("PutObject", "UploadPart"):
            session.register(f"before-call.s3.{call}", conditionally_calculate_md5)
        with self._errors("open", path):
            config = Config(connect_timeout=10, retries={"mode": "standard"})
            self._s3 = boto3.Session(botocore_session=session).client("s3", config=config)

    def url(self, key: str) -> str:
        return f"s3://{self._name}/{key}"

    def backups(self) -> list[Stored]:
        """The backups of all clusters under the prefix, oldest first."""
        prefix = posixpath.join(self._path, "")
        with self._errors("list", prefix):
            paginator = self._s3.get_paginator("list_objects_v2")
            pages = paginator.paginate(Bucket=self._name, Prefix=prefix)
            keys = [s3_object["Key"] for page in pages for s3_object in page.get("Contents", ())]
        names = {key: _NAME.fullmatch(posixpath.basename(key)) for key in keys}
        return sorted(Stored(int(name["entry"]), key) for key, name in names.items() if name)

    def add(self, file: Path, summary: Summary, cluster: str, before: list[Stored]) -> Stored:
        """Upload a checked backup, and read it back. `before` was listed before it was taken."""
        folder = posixpath.join(self._path, summary.cluster_id)
        entry = summary.applied_index
        later = [stored for stored in before if stored.folder == folder and stored.entry > entry]
        if later:  # otherwise, an empty cluster would displace the backups of a lost one
            raise CommandError(
                f"{self.url(later[-1].key)} has newer data than this backup, which ends at entry "
                f"{entry}. If this is an old disk, or a new cluster with the same id, choose "
                "another prefix"
            )

        key = f"{folder}/{datetime.now(UTC):%Y-%m-%dT%H-%M-%SZ}-{entry}-{secrets.token_hex(4)}.db"
        with self._errors("write", key), progress("upload", summary.size_bytes) as advance:
            extra = {"Metadata": {"cluster": cluster} if cluster else {}}
            self._s3.upload_file(str(file), self._name, key, extra, Callback=advance)

        try:
            self._check(key, file)
        except BaseException:
            with contextlib.suppress(BackupError):  # the first error says more
                self.delete(key)
            raise
        return Stored(entry, key)

    def _check(self, key: str, file: Path) -> None:
        with self.downloaded(key) as copy:
            if not filecmp.cmp(file, copy, shallow=False):
                raise BackupError(f"{self.url(key)} differs from the uploaded file; try again")

    def cluster_of(self, key: str) -> str:
        """The random id of a backup's cluster, if known. Many clusters have the default name."""
        with self._errors("read", key):
            try:
                metadata = self._s3.head_object(Bucket=self._name, Key=key)["Metadata"]
            except self._s3.exceptions.ClientError as error:
                if error.response["Error"]["Code"] != "404":
                    raise
                return ""  # another command has deleted it
        return str(metadata.get("cluster") or metadata.get("Cluster", ""))

    def delete(self, key: str) -> None:
        with self._errors("delete", key):
            self._s3.delete_object(Bucket=self._name, Key=key)

    def newest(self) -> str:
        """The key of the backup to restore."""
        if self.is_one_backup:
            return self._path
        keys = list({stored.folder: stored.key for stored in self.backups()}.values())
        if not keys:
            raise CommandError(f"{self.url(self._path)} has no backups; check the prefix")
        if len(keys) > 1:
            choices = ", ".join(repr(self.url(key)) for key in sorted(keys))
            raise CommandError(f"there are backups of several clusters; choose from {choices}")
        return keys[0]

    @contextlib.contextmanager
    def downloaded(self, key: str) -> Iterator[Path]:
        """Yield a temporary copy of an object."""
        with temporary_file() as file:
            with self._errors("read", key):
                size_bytes = self._s3.head_object(Bucket=self._name, Key=key)["ContentLength"]
                with progress("download", size_bytes) as advance:
                    self._s3.download_file(self._name, key, str(file), Callback=advance)
            yield file

    @contextlib.contextmanager
    def _errors(self, verb: str, key: str) -> Iterator[None]:
        from boto3.exceptions import Boto3Error  # noqa: PLC0415 - slow, and optional
        from botocore.exceptions import BotoCoreError, ClientError  # noqa: PLC0415

        try:
            yield
        except (Boto3Error, BotoCoreError, ClientError, ValueError) as error:
            raise BackupError(f"cannot {verb} {self.url(key)}: {error}; {_CURE}") from error


class FileOrBucket(click.Path):
    """The type of an option that takes a file, or a URL of S3."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:  # noqa: ANN401 - click's signature
        scheme, is_url, rest = str(value).strip().partition("://")
        if not is_url:
            return super().convert(value, param, ctx)
        name, _, path = rest.partition("/")
        if scheme.lower() != "s3" or not name:
            self.fail("write a file, or s3://BUCKET/PREFIX", param, ctx)
        try:
            return Bucket(name, path.strip("/"))
        except CommandError as error:
            self.fail(str(error), param, ctx)


@contextlib.contextmanager
def temporary_file() -> Iterator[Path]:
    """Yield the name of a file in a folder that only this user can read."""
    with disk_errors("$TMPDIR", "write"), tempfile.TemporaryDirectory() as folder:
        yield Path(folder, "backup.db")


@contextlib.contextmanager
def progress(label: str, size_bytes: int) -> Iterator[Callable[[int], None]]:
    hidden = not sys.stderr.isatty()
    with click.progressbar(length=size_bytes, label=label, hidden=hidden, file=sys.stderr) as bar:
        yield bar.update
