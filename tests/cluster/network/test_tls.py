"""Names in certificates, and TLS files that change."""

import asyncio
import ssl
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization

from ritornello_cluster.network.errors import TlsFilesError
from ritornello_cluster.network.settings import Counters
from ritornello_cluster.network.tls import TlsSource, is_for, load_contexts, names_of
from tests.cluster.network.certificates import write


def certificate(*names: tuple[str, str]) -> dict[str, Any]:
    return {"subject": ((("commonName", "node-1"),),), "subjectAltName": names}


@pytest.mark.parametrize(
    ("name", "host", "is_good"),
    [
        (("DNS", "node-1"), "10.0.0.1", True),
        (("DNS", "NODE-1."), "10.0.0.1", True),
        (("DNS", "one.example.org"), "one.example.org", True),
        (("IP Address", "10.0.0.1"), "10.0.0.1", True),
        (("IP Address", "FD00:0:0:0:0:0:0:1"), "fd00::1", True),
        (("DNS", "node-2"), "10.0.0.1", False),
        (("DNS", "*.example.org"), "one.example.org", False),
        (("DNS", "*"), "one", False),
        (("IP Address", "10.0.0.2"), "10.0.0.1", False),
        (("DNS", "10.0.0.1"), "10.0.0.2", False),
        (("IP Address", "10.0.0.1"), "one.example.org", False),
        (("email", "node-1"), "node-1", False),
    ],
    ids=str,
)
def test_a_certificate_must_name_the_node_or_its_host(
    name: tuple[str, str], host: str, is_good: bool
) -> None:
    assert is_for(certificate(("DNS", "other"), name), "node-1", host) is is_good


def test_the_common_name_is_ignored() -> None:
    assert not is_for({"subject": ((("commonName", "node-1"),),)}, "node-1", "node-1")
    assert not is_for({}, "node-1", "node-1")


def test_certificate_names_fit_in_one_short_line() -> None:
    assert names_of(certificate(("DNS", "x\n" * 500))) == ascii(("x\n" * 500)[:200])


def test_both_sides_require_a_certificate_and_a_recent_tls_version(tmp_path: Path) -> None:
    contexts = load_contexts(write(tmp_path, "node-1"))
    for context in (contexts.client, contexts.server):
        assert context.verify_mode is ssl.CERT_REQUIRED
        assert context.minimum_version is ssl.TLSVersion.TLSv1_2
        assert context.maximum_version is ssl.TLSVersion.MAXIMUM_SUPPORTED
        assert len(context.get_ca_certs()) == 1  # the system's authorities are not trusted


@pytest.mark.parametrize("which", ["certificate", "key", "authority"])
@pytest.mark.parametrize("damage", ["missing", "empty", "garbage"])
def test_the_error_names_the_invalid_file(tmp_path: Path, which: str, damage: str) -> None:
    files = write(tmp_path, "node-1")
    path: Path = getattr(files, which)
    path.unlink()
    if damage != "missing":
        path.write_bytes(b"" if damage == "empty" else b"-----BEGIN CERTIFICATE-----\n?")
    with pytest.raises(TlsFilesError) as caught:
        asyncio.run(TlsSource(files, Counters()).contexts())
    assert path.name in str(caught.value)


def test_a_key_with_a_passphrase_is_refused_without_a_prompt(tmp_path: Path) -> None:
    files = write(tmp_path, "node-1")
    key = serialization.load_pem_private_key(files.key.read_bytes(), password=None)
    files.key.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )
    with pytest.raises(TlsFilesError, match="passphrase"):
        load_contexts(files)


async def test_files_are_read_again_when_they_change_and_only_then(tmp_path: Path) -> None:
    files = write(tmp_path, "node-1")
    counters = Counters()
    source = TlsSource(files, counters)
    first = await source.contexts()
    assert await source.contexts() is first
    write(tmp_path, "node-1")
    second = await source.contexts()
    assert second is not first
    assert await source.contexts() is second
    assert (counters.tls_reloads, counters.tls_reload_failures) == (1, 0)


async def test_the_old_files_stay_in_use_while_the_new_ones_are_invalid(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files = write(tmp_path, "node-1")
    counters = Counters()
    source = TlsSource(files, counters)
    first = await source.contexts()
    good = files.key.read_bytes()
    (tmp_path / "other").mkdir()
    other = write(tmp_path / "other", "node-1")
    files.key.write_bytes(other.key.read_bytes())  # the certificate is still the old one
    assert await source.contexts() is first
    assert await source.contexts() is first
    assert counters.tls_reload_failures == 2
    assert caplog.text.count("the previous ones stay") == 1
    files.key.unlink()
    assert await source.contexts() is first
    assert caplog.text.count("the previous ones stay") == 2
    files.key.write_bytes(good)
    assert await source.contexts() is not first
    assert counters.tls_reloads == 1


async def test_many_connections_at_once_read_changed_files_once(tmp_path: Path) -> None:
    files = write(tmp_path, "node-1")
    counters = Counters()
    source = TlsSource(files, counters)
    first = await source.contexts()
    write(tmp_path, "node-1")
    found = await asyncio.gather(*(source.contexts() for _ in range(10)))
    assert len({id(one) for one in found}) == 1
    assert found[0] is not first
    assert counters.tls_reloads == 1
