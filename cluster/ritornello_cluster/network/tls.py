"""Mutual TLS between nodes.

**Certificates.** A peer's certificate must be signed by the cluster's authority. One of its subject
alternative names must be the peer's node id or its configured host, as a DNS name, or that host's
IP address. Names are compared without regard to case. Wildcards and the common name do not count.
If several nodes share a host, its name cannot tell them apart: use certificates for their node ids.
Nodes use the same certificate for dialing and accepting. So if the certificate has an extended key
usage, it must allow both server and client authentication.

**Changed files.** The files are checked for each new connection, and periodically. New connections
use the changed files if these are valid, otherwise the previous certificates. Open connections
stay.
"""

import asyncio
import contextlib
import ipaddress
import logging
import ssl
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from ritornello_cluster.error_text import reason_of
from ritornello_cluster.network.certificates import (
    Validity,
    authority_validity,
    chain_validity,
)
from ritornello_cluster.network.errors import TlsFilesError
from ritornello_cluster.network.settings import Counters, TlsFiles

_log = logging.getLogger(__name__)

# OpenSSL's errors for data that is not TLS, in different versions of OpenSSL.
_NO_TLS = {"HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE", "WRONG_VERSION_NUMBER"}


@dataclass(frozen=True, slots=True)
class Contexts:
    client: ssl.SSLContext
    server: ssl.SSLContext
    validity: Validity | None  # Taken from the certificate or authority that expires first.


# Metadata that changes with a file. `stat` follows links, which Kubernetes uses to update secrets.
_stamp = attrgetter("st_dev", "st_ino", "st_mtime_ns", "st_size")


def _stamps(files: TlsFiles) -> list[object]:

    try:
        return [_stamp(path.stat()) for path in (files.certificate, files.key, files.authority)]
    except OSError as error:
        raise TlsFilesError(str(error.filename), error.strerror or str(error)) from error


def load_contexts(files: TlsFiles) -> Contexts:
    """Read the files. Blocks. Raises `TlsFilesError`."""
    client = _context(ssl.PROTOCOL_TLS_CLIENT, files)
    server = _context(ssl.PROTOCOL_TLS_SERVER, files)
    try:
        validities = (
            chain_validity(files.certificate.read_bytes()),
            authority_validity(files.authority.read_bytes()),
        )
    except OSError as error:
        raise TlsFilesError(str(error.filename), error.strerror or str(error)) from error
    readable = [validity for validity in validities if validity is not None]
    return Contexts(
        client, server, min(readable, key=lambda validity: validity.end_ms, default=None)
    )


def _context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False  # `is_for` checks the names, on both sides
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate
    # No session resumption, because a resumed session does not check the peer's current
    # certificate.
    context.options |= ssl.OP_NO_TICKET
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0

    try:
        context.load_verify_locations(cafile=files.authority)
    except (OSError, ValueError) as error:
        raise TlsFilesError(str(files.authority), str(error)) from error
    try:
        context.load_cert_chain(files.certificate, files.key, password=_no_passphrase)
    except (OSError, ValueError) as error:
        paths = f"{files.certificate} with {files.key}"
        raise TlsFilesError(paths, str(error)) from error
    return context


def _no_passphrase() -> str:
    raise ValueError("the key has a passphrase; use a key without one")


class TlsSource:
    """The current TLS contexts. Loads the TLS files again when they change."""

    def __init__(self, files: TlsFiles, counters: Counters) -> None:
        self._files = files
        self._counters = counters
        self._contexts: Contexts | None = None
        self._stamps: list[object] = []
        self.problem = ""  # why the current files are not in use; empty if they are
        self._one_at_a_time = asyncio.Lock()
        # The loop's default executor may be full of name lookups that wait for a resolver.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="tls-files")

    @property
    def validity(self) -> Validity | None:
        """How long the files in use are valid."""
        return None if self._contexts is None else self._contexts.validity

    def close(self) -> None:
        self._thread.shutdown(wait=False)

    async def contexts(self) -> Contexts:
        """Check the files, and return the contexts to use.

        Invalid files raise `TlsFilesError` the first time. If a later reload fails, the previous
        certificates stay in use.
        """
        async with self._one_at_a_time:
            try:
                loop = asyncio.get_running_loop()
                stamps, contexts = await loop.run_in_executor(self._thread, self._load_if_changed)
            except TlsFilesError as error:
                if self._contexts is None:
                    raise
                self._counters.tls_reload_failures += 1
                if str(error) != self.problem:  # log each problem once
                    self.problem = str(error)
                    _log.error(
                        "cannot use the changed TLS files, the previous ones stay in use: %s", error
                    )
                return self._contexts

            self.problem = ""
            if self._contexts is not None and contexts is not self._contexts:
                self._counters.tls_reloads += 1
                _log.info("reloaded the changed TLS files: %s", self._files.certificate)
            self._stamps = stamps
            self._contexts = contexts
            return contexts

    def _load_if_changed(self) -> tuple[list[object], Contexts]:
        # Read the stamps before the files: if a file changes in between, the next check notices.
        stamps = _stamps(self._files)
        unchanged = self._contexts if stamps == self._stamps else None
        return stamps, unchanged or load_contexts(self._files)


def is_for(certificate: Mapping[str, Any], node_id: str, host: str) -> bool:
    """Whether a verified certificate, as returned by `getpeercert`, belongs to the node."""
    wanted_names = {_plain(node_id), _plain(host)}
    wanted_address = _address(host)
    for kind, value in certificate.get("subjectAltName", ()):
        if kind == "DNS" and _plain(value) in wanted_names:
            return True
        if kind == "IP Address" and wanted_address and _address(value) == wanted_address:
            return True
    return False


def tls_problem(error: OSError) -> str:
    """Explain why a TLS handshake failed. OpenSSL's text is unclear if only one side uses TLS."""
    if isinstance(error, ssl.SSLError) and error.reason in _NO_TLS:
        return "it does not use TLS, but this node does"
    if isinstance(error, ConnectionError | ssl.SSLEOFError):
        return (
            "it closed the connection during the TLS handshake: it does not use TLS, or refuses "
            "this node's certificate"
        )
    return reason_of(error)


def names_of(certificate: Mapping[str, Any]) -> str:
    """Return the names in a certificate, shortened and escaped for the log."""
    names = [str(value) for _, value in certificate.get("subjectAltName", ())]
    return ascii(", ".join(names)[:200])


def _plain(name: str) -> str:
    return name.rstrip(".").lower()


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(text)
    return None
