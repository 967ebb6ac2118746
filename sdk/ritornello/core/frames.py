"""Encodes and decodes frames of the protocol `ritornello.msgpack.v1`.

Requests are encoded one by one and joined, so that the size of a frame is known while it grows.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import Raw, Struct

from ritornello.errors import ProtocolError
from ritornello.models import SessionView

SUBPROTOCOL = "ritornello.msgpack.v1"

_FIXARRAY_MAX = 15
_ARRAY16_MAX = 65_535


class Linked(Struct, frozen=True):
    """The state of a session in the answer to a `link`."""

    id: str
    phase: str  # open, done, parked, removed or published
    at_ms: int = 0  # of the end or publication
    own: bool = False  # whether the session was created together with its link
    data: bytes = b""  # the result or value


class Result(Struct, kw_only=True):
    """The answer for one operation of a transaction, or for one session of a `resume`."""

    id: str = ""
    epoch: int = 0
    revision: int = 0
    created: bool = False
    due_ms: int = 0
    parked: bool = False
    lease_ms: int | None = None
    linked: tuple[Linked, ...] = ()
    error: dict[str, Any] | None = None


class Message(Result, kw_only=True):
    """A message of the server. Answers have a `seq`, and pushes a name in `push`."""

    seq: int = -1
    push: str = ""

    # Answers
    number: int = 0  # the number of a message that was sent to a session
    session: SessionView | None = None
    sessions: Raw = Raw()  # a list, whose element type depends on the request
    results: Raw = Raw()
    now_ms: int | None = None
    workers: int = 0
    output: Raw = Raw()  # chunks of live output; the next three fields belong to them
    missed: int | None = 0
    place: str = ""
    ended: str = ""

    # Pushes
    node: str = ""
    consumer: str = ""
    frame_bytes: int = 0
    frame_requests: int = 0
    requests_in_flight: int = 0
    knows: tuple[str, ...] = ()
    level: int = 0
    cause: str = ""


encode = msgspec.msgpack.Encoder().encode

_decode = msgspec.msgpack.Decoder(Message | list[Message]).decode
_sessions = msgspec.msgpack.Decoder(list[SessionView]).decode
_results = msgspec.msgpack.Decoder(list[Result]).decode


def decode(frame: bytes) -> list[Message]:
    """Decode a frame. Raises `ProtocolError`."""
    try:
        found = _decode(frame)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"cannot decode a frame: {error}") from error
    return found if isinstance(found, list) else [found]


def sessions_of(message: Message) -> list[SessionView]:
    """Decode the sessions in the answer to an `acquire`. Raises `ProtocolError`."""
    try:
        return _sessions(message.sessions)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"cannot decode a list of sessions: {error}") from error


def results_of(raw: Raw) -> list[Result]:
    """Decode the results in the answer to a transaction or a `resume`. Raises `ProtocolError`."""
    try:
        return _results(raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"cannot decode a list of results: {error}") from error


def together(requests: Sequence[bytes]) -> bytes:
    """Join encoded requests into one frame."""
    count = len(requests)
    if count == 1:
        return requests[0]
    if count <= _FIXARRAY_MAX:
        head = bytes((0x90 | count,))
    elif count <= _ARRAY16_MAX:
        head = b"\xdc" + count.to_bytes(2, "big")
    else:
        raise ValueError(f"{count} requests are too many for a frame")
    return b"".join((head, *requests))
