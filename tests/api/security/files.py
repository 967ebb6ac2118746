"""Write files of tokens and certificates, and replace them while they are in use."""

from pathlib import Path

import trustme

from ritornello_api.security import Tokens, hash_token

LONG_S = 60.0  # generous, for busy machines


def swap(path: Path, content: str | bytes) -> None:
    """Replace a file atomically. Only the owner can read the new file."""
    new = path.with_suffix(".new")
    new.write_bytes(content.encode() if isinstance(content, str) else content)
    new.chmod(0o600)
    new.replace(path)


def entry(token: str, name: str = "worker", scopes: str = '["operate"]', *more: str) -> str:
    lines = [
        "[[tokens]]",
        f'name = "{name}"',
        f'hash = "{hash_token(token)}"',
        f"scopes = {scopes}",
    ]
    return "\n".join([*lines, *more]) + "\n"


def write_pair(directory: Path, authority: trustme.CA, *names: str) -> tuple[Path, Path]:
    """Write a certificate with its chain, and its key."""
    issued = authority.issue_cert(*names)
    certificate, key = directory / "front.pem", directory / "front.key"
    swap(certificate, b"".join(blob.bytes() for blob in issued.cert_chain_pems))
    swap(key, issued.private_key_pem.bytes())
    return certificate, key


def loaded(path: Path, content: str) -> Tokens:
    swap(path, content)
    return Tokens(path)
