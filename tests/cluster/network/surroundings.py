"""A certificate authority and a resolver that a test controls."""

import socket
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import trustme

from ritornello_cluster.network.settings import Address, Security, TlsFiles
from tests.cluster.network.certificates import replace_files


def fake_resolver(monkeypatch: pytest.MonkeyPatch, found: dict[str, list[Address]]) -> Counter[str]:
    """Resolve names from `found`, and count the lookups."""
    asked: Counter[str] = Counter()

    def getaddrinfo(host: str, port: int, *_: object, **__: object) -> list[tuple[Any, ...]]:
        asked[host] += 1
        addresses = found.get(host, [Address(host, port)])
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            (
                socket.AF_INET6 if ":" in one.host else socket.AF_INET,
                socket.SOCK_STREAM,
                socket.IPPROTO_TCP,
                "",
                (*one, 0, 0) if ":" in one.host else tuple(one),
            )
            for one in addresses
        ]

    monkeypatch.setattr("ritornello_cluster.network.resolver.socket.getaddrinfo", getaddrinfo)
    return asked


class Authority:
    """Issues certificates, and writes them as a node's TLS files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ca = trustme.CA()

    def files(self, name: str, *names: str, ca: trustme.CA | None = None) -> TlsFiles:
        issued = (ca or self.ca).issue_cert(*(names or [name]))
        base = self.directory / name
        files = TlsFiles(
            base.with_suffix(".pem"), base.with_suffix(".key"), base.with_suffix(".ca")
        )
        replace_files(files, issued, self.ca)
        return files

    def security(
        self,
        name: str,
        *names: str,
        ca: trustme.CA | None = None,
        secret: bytes | None = None,
    ) -> Security:
        return Security(tls=self.files(name, *names, ca=ca), secret=secret)
