"""The frames of the two subprotocols, and their encoding.

A frame holds one request or a list of requests. All answers from one iteration of the event loop
are sent in one frame, which likewise holds one answer or a list. A frame that cannot be decoded
ends the connection; an invalid request in a valid frame gets an error as its answer. So does a
request with a text that is not valid Unicode, because programs cut texts inside of characters.

Invalid requests are cheap to send and expensive to answer. So if a frame has invalid requests, all
its requests are counted before they are decoded, and only the `seq` and the sessions of an invalid
request are decoded.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import takewhile
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from ritornello_api.schemas.choices import with_choices
from ritornello_api.schemas.problems import explained
from ritornello_api.schemas.requests import InvalidRequest, WebSocketRequest, held_by
from ritornello_api.schemas.responses import Answer, SessionView

MSGPACK = "ritornello.msgpack.v1"
JSON = "ritornello.json.v1"

FRAME_REQUESTS_MAX = 4096

# The JSON escapes of the two halves of a surrogate pair.
_FIRST = rb"\\u[dD][89abAB][0-9a-fA-F]{2}"
_SECOND = rb"\\u[dD][c-fC-F][0-9a-fA-F]{2}"
_HALF_A_PAIR = re.compile(rb"%b(?!%b)|%b(?<!%b%b)" % (_FIRST, _SECOND, _SECOND, _FIRST, _SECOND))
_NOT_UNICODE = "a text is not valid Unicode: was it cut inside a character, such as an emoji?"


class ErrorAnswer(Struct, kw_only=True):
    """Answer to a failed request; `error` has code, outcome, retryable, detail and more."""

    seq: int
    error: dict[str, Any]


class Resumed(Struct, kw_only=True):
    """A session that the consumer holds again."""

    id: str
    epoch: int
    revision: int
    lease_ms: int


class NotResumed(Struct, kw_only=True):
    """A session that could not be resumed; `error` says why."""

    id: str
    error: dict[str, Any]


class ResumedAnswer(Struct, kw_only=True):
    """Answer to Resume, with an entry for each session."""

    seq: int
    sessions: list[Any]  # Resumed or NotResumed


class CreditAnswer(Struct, kw_only=True):
    """Answer to Credit. `no_prefetch` names a setting that makes waiting sessions harmful."""

    seq: int
    no_prefetch: str | UnsetType = UNSET


class Hello(Struct, kw_only=True):
    """The first push: the node's id, the consumer's name, and the limits for requests."""

    push: Literal["hello"] = "hello"
    node: str
    consumer: str
    frame_bytes: int  # largest frame that the server accepts
    frame_requests: int  # maximum number of requests in a frame
    requests_in_flight: int  # number of unanswered requests above which the server stops reading
    unread_bytes: int  # size of unread sessions above which the server stops reading
    level: int  # the cluster's level


class LevelPush(Struct, kw_only=True):
    """Pushed before the consumer gets a session, if the level has changed since it was told."""

    push: Literal["level"] = "level"
    level: int


class SessionPush(Struct, kw_only=True):
    """Pushes a session to this consumer, for one unit of credit."""

    push: Literal["session"] = "session"
    session: SessionView


class LeaseLostPush(Struct, kw_only=True):
    """Pushed when the consumer lost a session that it did not end itself."""

    push: Literal["lease_lost"] = "lease_lost"
    id: str
    epoch: int
    cause: str


class MessagePush(Struct, kw_only=True):
    """Pushed when a session of the consumer got a message, if the client accepts such pushes."""

    push: Literal["message"] = "message"
    id: str
    epoch: int
    number: int
    name: str
    data: bytes
    at_ms: int | UnsetType = UNSET


class DrainingPush(Struct, kw_only=True):
    """Pushed when the client should use another node, because this one stops or has no leader."""

    push: Literal["draining"] = "draining"
    within_ms: int


Push = Hello | LevelPush | SessionPush | LeaseLostPush | MessagePush | DrainingPush


def frame_head(opcode: int, size_bytes: int) -> bytes:
    """The header of an unfragmented frame from a server (RFC 6455, 5.2)."""
    if size_bytes < 126:  # noqa: PLR2004 - 126 and 127 announce a longer field for the length
        return bytes((128 | opcode, size_bytes))
    if size_bytes < 65_536:  # noqa: PLR2004
        return bytes((128 | opcode, 126)) + size_bytes.to_bytes(2, "big")
    return bytes((128 | opcode, 127)) + size_bytes.to_bytes(8, "big")


class UnreadableError(Exception):
    """A frame that cannot be decoded."""


class CrowdedError(Exception):
    """A frame with too many requests."""

    def __init__(self) -> None:
        super().__init__(f"a frame has more than {FRAME_REQUESTS_MAX} requests: use several")


class _Numbered(Struct):
    """The part of an invalid request that is needed to send an error."""

    seq: Annotated[int, Meta(ge=0, le=2**53)] = 0


class _Addressed(Struct, gc=False):
    """The part of an invalid operation that names a held session."""

    op: str
    id: str | None = None
    epoch: int | None = None


class _AddressedRequest(_Addressed):
    operations: tuple[_Addressed, ...] = ()


@cache
def _pieces_type() -> type[Struct]:
    """Make the type for a list of undecoded requests when it is needed, because that takes 10 ms.

    If an array has more elements than this type has fields, msgspec skips the rest, so a long list
    needs no more memory. If the last field is set, the frame has too many requests.
    """
    positions = range(FRAME_REQUESTS_MAX + 1)
    return msgspec.defstruct(
        "_Pieces", [(f"piece_{position}", Raw, None) for position in positions], array_like=True
    )


class Codec:
    """Decodes and encodes the frames of a subprotocol."""

    def __init__(self, name: str) -> None:
        self._coder: Any = msgspec.msgpack if name == MSGPACK else msgspec.json
        self.name = name
        self.is_text = name == JSON
        self._decode = self._coder.Decoder(WebSocketRequest | list[WebSocketRequest]).decode
        self._decode_one = self._coder.Decoder(WebSocketRequest).decode
        self._decode_numbered = self._coder.Decoder(_Numbered).decode
        self._decode_addressed = self._coder.Decoder(_AddressedRequest).decode
        self._encode = self._coder.Encoder().encode

    def decode(self, frame: bytes | str) -> Iterable[WebSocketRequest | InvalidRequest]:
        """Decode the requests of a frame. Raises `UnreadableError` and `CrowdedError`.

        If the frame has an invalid request, the requests are decoded one by one during the
        iteration, so that the caller can let other tasks run in between. In this case, the
        iteration can also raise `UnreadableError`.
        """
        try:
            decoded = self._decode(frame)
        except _UNREADABLE:
            if self.is_text:
                frame = _skippable(frame)
            pieces = self._pieces(frame)
            return (
                (self._decode_piece(frame),) if pieces is None else map(self._decode_piece, pieces)
            )

        if not isinstance(decoded, list):
            return (decoded,)
        if len(decoded) > FRAME_REQUESTS_MAX:
            raise CrowdedError
        return decoded

    def _pieces(self, frame: bytes | str) -> Iterator[Any] | None:
        """The undecoded requests of a list; None if the frame is no list."""
        try:
            pieces = msgspec.structs.astuple(self._coder.decode(frame, type=_pieces_type()))
        except msgspec.ValidationError:
            return None
        except _UNREADABLE as error:
            raise self._unreadable(error) from error
        if pieces[-1] is not None:
            raise CrowdedError
        return takewhile(lambda piece: piece is not None, pieces)

    def _decode_piece(self, piece: Any) -> WebSocketRequest | InvalidRequest:  # noqa: ANN401 - bytes or text
        try:
            request: WebSocketRequest = self._decode_one(piece)
        except msgspec.ValidationError as error:
            return self._invalid_request(piece, with_choices(explained(error), WebSocketRequest))
        except msgspec.DecodeError, UnicodeDecodeError:
            # Assume an invalid text. With any other cause, the request's `seq` cannot be read
            # either, and `_invalid_request` raises.
            return self._invalid_request(piece, _NOT_UNICODE)
        except RecursionError as error:
            raise self._unreadable(error) from error
        return request

    def _invalid_request(self, piece: Any, problem: str) -> InvalidRequest:  # noqa: ANN401 - a frame, or a piece of one
        try:
            seq: int = self._decode_numbered(piece).seq
        except msgspec.ValidationError:
            seq = 0
        except _UNREADABLE as error:
            raise self._unreadable(error) from error

        try:
            request = self._decode_addressed(piece)
        except _UNREADABLE:
            return InvalidRequest(seq, problem)
        return InvalidRequest(seq, problem, held=held_by(request.operations or (request,)))

    def _unreadable(self, error: Exception) -> UnreadableError:
        return UnreadableError(f"a frame is not valid {self.name}: {error}")

    def encode(self, answers: Sequence[Answer | Push], frame_bytes: int) -> list[bytes]:
        """Encode answers as one frame, or as several frames if one would exceed `frame_bytes`."""
        frame: bytes = self._encode(answers[0] if len(answers) == 1 else answers)
        if len(frame) <= frame_bytes or len(answers) == 1:
            return [frame]
        half = len(answers) // 2
        first = self.encode(answers[:half], frame_bytes)
        return first + self.encode(answers[half:], frame_bytes)


def _skippable(frame: bytes | str) -> bytes:
    """Replace halves of surrogate pairs in JSON with a byte that is not UTF-8.

    msgspec fails at half a pair even in a string that it only skips. It fails at the invalid byte
    only when it decodes the string, so the rest of the frame can still be read.
    """
    data = frame.encode() if isinstance(frame, str) else frame
    # After the first replacement, each backslash begins an escape.
    return _HALF_A_PAIR.sub(b"\xff", data.replace(rb"\\", rb"\u005c"))


# Errors that the decoders raise for invalid bytes, or for data that is nested too deeply.
_UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)

CODECS = {name: Codec(name) for name in (MSGPACK, JSON)}
