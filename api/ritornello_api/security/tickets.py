"""Tickets, which web pages use instead of their token.

Browsers cannot send `Authorization` with a WebSocket or an EventSource, and all scripts of a page
can read a token that the page keeps. So a ticket replaces the token: in a URL for a minute, or in a
cookie that scripts cannot read.

A ticket contains the token, encrypted with the token's hash: XORed with HMAC-SHA-512(hash, use and
expiry). Every node has the hash in its file of tokens, so any node can decrypt the ticket, and no
node has to store it. The decrypted token is looked up like any other. So a ticket is never valid
for longer than its token. If the use or the expiry of a ticket was changed, the result is an
unknown token.

A ticket for one run ends with a dot and the run's id, which is part of the HMAC's input too. So
with another id, or with none, the result is an unknown token.

If tickets were signed with the hash instead, anybody who can read the file of tokens could make
tickets.
"""

import base64
import hashlib
import hmac
import re
from collections.abc import Mapping
from enum import Enum

from ritornello_api.security.principals import Principal

_ID_BYTES = 8
_END_BYTES = 6
# Base64 of id, expiry and a token's 43 characters; then the run, if the ticket is for one.
_TICKET = re.compile(r"([A-Za-z0-9_-]{76})(?:\.([A-Za-z0-9]{1,32}))?")


class Use(Enum):
    """Where a ticket is valid. URLs are easily leaked, so their tickets do not work as cookies."""

    URL = b"url"
    COOKIE = b"cookie"


def ticket_id(digest: bytes) -> bytes:
    """The id by which a ticket names its token. The id does not reveal the token's hash."""
    return hashlib.sha256(digest).digest()[:_ID_BYTES]


def run_of(ticket: str) -> str:
    """The id of the run to which a ticket is limited. Empty if it is not limited."""
    return ticket.partition(".")[2]


def for_run(ticket: str, run: str) -> str:
    return f"{ticket}.{run}" if run else ticket


def seal(secret: str, digest: bytes, use: Use, end_ms: int, run: str = "") -> str:
    """Make a ticket from a token's secret. `digest` is the token's hash."""
    end = end_ms.to_bytes(_END_BYTES, "big")
    sealed = _xor_with_pad(secret.encode(), digest, use, end + run.encode())
    return for_run(base64.urlsafe_b64encode(ticket_id(digest) + end + sealed).decode(), run)


def unseal(ticket: str, use: Use, owners: Mapping[bytes, Principal], now_ms: float) -> str | None:
    """Decrypt the secret of a ticket. `owners` are by `ticket_id`.

    Returns None if the ticket is invalid or has expired, and garbage if it was changed.
    """
    match = _TICKET.fullmatch(ticket)
    if match is None:
        return None
    data = base64.urlsafe_b64decode(match[1])
    owner = owners.get(data[:_ID_BYTES])
    rest = data[_ID_BYTES:]
    end = rest[:_END_BYTES]
    sealed = rest[_END_BYTES:]
    if owner is None or now_ms >= int.from_bytes(end, "big"):
        return None
    return _xor_with_pad(sealed, owner.digest, use, end + run_of(ticket).encode()).decode("latin-1")


def _xor_with_pad(text: bytes, digest: bytes, use: Use, limits: bytes) -> bytes:
    pad = hmac.digest(digest, use.value + limits, "sha512")
    return bytes(byte ^ pad_byte for byte, pad_byte in zip(text, pad, strict=False))
