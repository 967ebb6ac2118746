"""A *parked message* was invalid, or its session ended without it, and no other took it.

Each is stored as a result without a key, in the theme `UNRECEIVED`. So no client can change it, it
expires, and a full cluster evicts it like a result that has lost its key: see `superseded`. The
index of superseded results finds it by the id of the ended session.
"""

from typing import Final, NamedTuple

import msgpack

UNRECEIVED_NAME: Final = "ritornello.unreceived"
UNRECEIVED: Final = 2_427_868_828  # the number that the front end derives from this name


class ParkedMessage(NamedTuple):
    """A message, and the session that it was sent to. The order of the fields is stored."""

    session_id: int
    theme_id: int
    key: bytes | None
    group: str
    name: str
    data: bytes
    sent_ms: int
    start: bytes | None


class Discarded(NamedTuple):
    """Says that a parked message has expired, or was evicted."""

    parked_id: int
    message: ParkedMessage
    is_evicted: bool


_TYPES: Final = (int, int, bytes | None, str, str, bytes, int, bytes | None)


def former_key(session_id: int) -> bytes:
    """The key under which the index of superseded results has a session's parked messages."""
    return b"%x" % session_id


def encode(message: ParkedMessage) -> bytes:
    return msgpack.packb(tuple(message))


def bundle(encoded_messages: list[bytes]) -> bytes:
    return msgpack.packb(encoded_messages)


def unbundle(data: bytes) -> list[bytes]:
    encoded_messages: list[bytes] = msgpack.unpackb(data)
    return encoded_messages


def decode(data: bytes) -> ParkedMessage | None:
    """Read a result of the theme `UNRECEIVED`; None if a client has stored other data there."""
    try:
        message = ParkedMessage(*msgpack.unpackb(data))
    except ValueError, TypeError:
        return None
    return message if all(map(isinstance, message, _TYPES)) else None
