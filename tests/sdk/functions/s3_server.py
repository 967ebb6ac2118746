"""A real S3 server on this machine: SeaweedFS."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ritornello.testing.ports import free_ports

SECRET = "only-for-tests"  # noqa: S105 - of a server that lives for one test run
_PORTS = [
    f"{one}.port{kind}" for one in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")
]


def use(patch: pytest.MonkeyPatch, url: str, user: str) -> None:
    """Make boto3 use this server and user, and ignore the machine's own settings."""
    for name in [one for one in os.environ if one.startswith("AWS_")]:
        patch.delenv(name)
    for name, value in {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": user,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "*",
    }.items():
        patch.setenv(name, value)
    if user != "admin":
        from botocore import handlers  # noqa: PLC0415 - slow

        strict = [*handlers.BUILTIN_HANDLERS, ("before-send.s3", _check_headers)]
        patch.setattr(handlers, "BUILTIN_HANDLERS", strict)


def _check_headers(request, **_) -> None:
    """Refuse what SeaweedFS accepts, and other services do not."""
    names = {one.lower() for one in request.headers}
    assert not [one for one in names if "checksum" in one], "Google and Backblaze refuse these"
    if request.method == "PUT" and "x-amz-copy-source" not in names:
        assert "content-md5" in names, "a bucket with Object Lock needs it"


@contextmanager
def seaweedfs(folder: Path, rights: dict[str, list[str]], host: str = "127.0.0.1") -> Iterator:
    """Start a server with these users and their actions. Yields a client of its administrator.

    In its first 15 seconds, the server lets some writes wait.
    """
    import boto3  # noqa: PLC0415 - slow
    from botocore.config import Config  # noqa: PLC0415

    users = [{"name": name, "actions": one} for name, one in {**rights, "admin": ["Admin"]}.items()]
    for one in users:
        one["credentials"] = [{"accessKey": one["name"], "secretKey": SECRET}]
    (folder / "s3.json").write_text(json.dumps({"identities": users}))
    ports = free_ports(len(_PORTS))
    command = [
        *("weed", "server", "-dir=.", f"-ip={host}", f"-ip.bind={host}"),
        *("-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=64"),
        *("-volume.max=100", "-volume.minFreeSpace=0", "-filer.localSocket=filer.sock"),
        *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock"),
        *(f"-{name}={port}" for name, port in zip(_PORTS, ports, strict=True)),
    ]
    url, log = f"http://{host}:{ports[0]}", folder / "log"
    with pytest.MonkeyPatch.context() as patch:
        use(patch, url, "admin")
        admin = boto3.Session().client(
            "s3",
            endpoint_url=url,
            aws_access_key_id="admin",
            aws_secret_access_key=SECRET,
            config=Config(retries={"total_max_attempts": 1}),
        )
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder)}
    with (
        log.open("w") as file,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=file, stderr=file) as server,  # noqa: S603
    ):
        try:
            end_s = time.monotonic() + 90
            while not _answers(admin):
                assert server.poll() is None, log.read_text()
                assert time.monotonic() < end_s, log.read_text()
                time.sleep(0.2)
            yield admin
        finally:
            admin.close()
            server.kill()
            for name, port in zip(_PORTS, ports, strict=True):  # no flag moves these sockets
                left = f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock"  # noqa: S108
                Path(left).unlink(missing_ok=True)


def _answers(admin) -> bool:
    from botocore.exceptions import BotoCoreError, ClientError  # noqa: PLC0415 - slow

    try:
        admin.list_buckets()
    except BotoCoreError, ClientError:
        return False
    return True
