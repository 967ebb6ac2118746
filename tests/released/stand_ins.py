"""Replaces the helpers of the release's tests that used private code.

It is copied among the release's files, and uses only what the manual describes.
"""

import hashlib
import secrets
import socket
import subprocess
import sysconfig
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
import trustme
from ports import free_ports  # the release's own module


@dataclass(frozen=True)
class Running:
    url: str


@pytest.fixture
def shown() -> list[Warning]:
    """The guard's warnings. They fail a test anyway."""
    return []


def new_token() -> str:
    return f"rit_{secrets.token_urlsafe(32)}"


def entry(token: str) -> str:
    digest = hashlib.sha256(token.encode()).hexdigest()
    return f'[[tokens]]\nname = "worker"\nhash = "sha256:{digest}"\nscopes = ["operate"]\n'


def in_a_thread(running: AbstractContextManager[Running]) -> AbstractContextManager[Running]:
    return running  # it is a process


@contextmanager
def server(
    folder: Path, tokens: str | None = None, authority: trustme.CA | None = None
) -> Iterator[Running]:
    (port,) = free_ports(1)
    folder.mkdir(exist_ok=True)
    command = [Path(sysconfig.get_path("scripts"), "ritornello-server"), "serve"]
    command += [f"--http-bind=127.0.0.1:{port}", "--reaper-lease-grace-ms=300"]
    if tokens:
        (folder / "tokens.toml").write_text(tokens)
        command.append("--http-tokens-file=tokens.toml")
    if authority:
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(
            folder / "tls.pem"
        )
        command += ["--http-tls-certificate-file=tls.pem", "--http-tls-key-file=tls.pem"]

    with subprocess.Popen(command, cwd=folder) as process:  # noqa: S603 - our own command
        try:
            while not _is_listening(port):
                assert process.poll() is None, "the server has exited"
                time.sleep(0.05)
            yield Running(f"{'https' if authority else 'http'}://127.0.0.1:{port}")
        finally:
            process.kill()


def _is_listening(port: int) -> bool:
    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
