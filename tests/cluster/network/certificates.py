"""Writes and replaces the TLS files of a node."""

from pathlib import Path

import trustme

from ritornello_cluster.network.settings import TlsFiles


def replace_files(files: TlsFiles, issued: trustme.LeafCert, authority: trustme.CA) -> None:
    """Replace each file as a whole, as tools that rotate secrets do."""
    for path, data in [
        (files.certificate, b"".join(blob.bytes() for blob in issued.cert_chain_pems)),
        (files.key, issued.private_key_pem.bytes()),
        (files.authority, authority.cert_pem.bytes()),
    ]:
        new = path.with_suffix(".new")
        new.write_bytes(data)
        new.replace(path)


def write(directory: Path, *names: str, authority: trustme.CA | None = None) -> TlsFiles:
    authority = authority or trustme.CA()
    files = TlsFiles(directory / "node.pem", directory / "node.key", directory / "ca.pem")
    replace_files(files, authority.issue_cert(*names), authority)
    return files
