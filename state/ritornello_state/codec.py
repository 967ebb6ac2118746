"""Encodes and decodes batches. The only module that uses msgpack.

A batch is one msgpack array: `[version, proposer, incarnation, sequence, term, operations]`. Each
operation is an array too (see `operations`). The caller encodes an operation once, and a batch is
made by copying the bytes of its operations.

It is safe to decode any bytes: invalid ones only raise `Refused`. Maps and extensions are invalid.
The decoded values need memory in proportion to the length of the bytes.
"""

import hashlib
import re
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgpack

from ritornello_state.errors import LimitExceeded, Malformed, Refused, UnsupportedVersion
from ritornello_state.limits import KIB, LIMIT_RANGES, PROPOSER_CHARS_MAX, SEQUENCE_MAX, Limits
from ritornello_state.operations import (
    GROWN,
    OPERATIONS,
    Handled,
    Idempotent,
    New,
    Operation,
    Received,
    Signed,
    Txn,
    WithoutMessages,
    field_names,
)

BATCH_VERSION: Final = 1

# Matches the start of a `New`, with or without a `group`, whose theme has a name. The id of such a
# theme has the highest of its 32 bits set.
_NEW: Final = re.compile(rb"[\x99\x9a]\x01\xce([\x80-\xff].{3})", re.DOTALL)
# Matches the start of a `Send` to a named theme and a key, up to the key's length.
_SEND: Final = re.compile(rb"[\x95\x96]\x19\x92\xce([\x80-\xff].{3})\xc4(.)", re.DOTALL)
_SEARCHED_BYTES: Final = 16_384  # limits the work for data that looks like many operations

# The deepest valid nesting: batch, operations, Idempotent, Txn, operation, settings, setting.
_DEPTH_MAX: Final = 8

if msgpack.Unpacker.__module__ == "msgpack.fallback":
    # The pure Python version is slow, and has a different limit for nesting, so nodes would
    # disagree.
    raise ImportError("msgpack is installed without its compiled extension")

# Enough for any header: a proposer ID of 64 characters with 4 bytes each, and five numbers.
_HEADER_BYTES: Final = 512

# A batch up to this size needs little memory, so it is decoded at once. That is faster than reading
# its header with an `Unpacker` first.
_SMALL_BYTES: Final = 64 * KIB

ARRAY_LENGTH_MAX: Final = LIMIT_RANGES["batch_operations"].maximum

_FIXARRAY_6: Final = 0x96
_PREFIX: Final = bytes((_FIXARRAY_6, BATCH_VERSION))


def _refuse(*_: object) -> None:
    raise ValueError("no operation has maps or extensions")


_STRICT: Final[dict[str, Any]] = {
    "raw": False,
    "use_list": False,
    "object_hook": _refuse,
    "ext_hook": _refuse,
    "max_map_len": 0,
    "max_ext_len": 0,
}


class Header(NamedTuple):
    """The fields of a batch before its operations."""

    proposer: str
    incarnation: int
    sequence: int
    term: int
    operation_count: int


_packer: Final = msgpack.Packer(use_bin_type=True, strict_types=False)
_pack: Final[Callable[[Any], bytes]] = _packer.pack


def _reader(kind: type[Operation]) -> Callable[[Operation], tuple[Any, ...]]:
    """A function that returns the code and the fields of such an operation."""
    names = field_names(kind)
    if not names:  # `attrgetter("code")` alone would return the code, not a tuple
        return lambda operation: (operation.code,)
    read = attrgetter("code", *names)
    return partial(_without_empty_end, read) if kind in GROWN else read


def _without_empty_end(
    read: Callable[[Operation], tuple[Any, ...]], operation: Operation
) -> tuple[Any, ...]:
    fields = read(operation)
    return fields if fields[-1] else fields[:-1]


_READERS: Final = {kind: _reader(kind) for kind in OPERATIONS}
# The index of `consumer` in an encoded New; `trace` follows it. Index 0 has the operation's code.
_CONSUMER_INDEX: Final = field_names(New).index("consumer") + 1
# These operations contain other operations. The rest have only plain values.
_NESTING: Final = frozenset((Txn, Idempotent, Signed, Handled, Received, WithoutMessages))


def plain(operation: Operation) -> tuple[Any, ...]:
    """Convert an operation to the tuple that `decode` returns for its bytes."""
    return tuple(map(_plain_value, _READERS[type(operation)](operation)))


def _plain_value(value: Any) -> Any:  # noqa: ANN401 - any field of any operation
    if isinstance(value, Operation):
        return plain(value)
    if isinstance(value, tuple):
        return tuple(map(_plain_value, value))
    return value


def encode(operation: Operation) -> bytes:
    """Encode one operation. Not thread-safe."""
    kind = type(operation)
    if kind in _NESTING:
        return _pack(plain(operation))
    return _pack(_READERS[kind](operation))


def encode_fields(kind: type[Operation], fields: tuple[Any, ...]) -> bytes:
    """Encode an operation from its fields: like `encode`, but without creating the operation."""
    return _pack((kind.code, *fields))


def encode_signed(by: str, encoded: bytes) -> bytes:
    """Wrap an encoded operation in `Signed`."""
    return b"".join((_packer.pack_array_header(3), _pack(Signed.code), _pack(by), encoded))


def encode_without_messages(encoded: bytes) -> bytes:
    """Wrap an encoded operation in `WithoutMessages`."""
    return b"".join((_packer.pack_array_header(2), _pack(WithoutMessages.code), encoded))


def encode_batch(
    proposer: str, incarnation: int, sequence: int, term: int, operations: Sequence[bytes]
) -> bytes:
    return b"".join(
        (
            _PREFIX,
            _pack(proposer),
            _pack(incarnation),
            _pack(sequence),
            _pack(term),
            _packer.pack_array_header(len(operations)),
            *operations,
        )
    )


def decode_batch(data: bytes) -> tuple[Header, tuple[Any, ...] | None]:
    """Decode the header of a batch, and its operations too if it is small. Raises `Refused`.

    Call `check_size` in any case, and then `decode_operations` if the operations are None.
    """
    if len(data) <= _SMALL_BYTES and data.startswith(_PREFIX):
        try:
            _, proposer, incarnation, sequence, term, operations = decode(data)
            if type(operations) is tuple:
                return _header(proposer, incarnation, sequence, term, len(operations)), operations
        except Refused:
            pass  # the failure must not depend on the size of the batch
    return decode_header(data), None


def decode_header(data: bytes) -> Header:
    """Decode the header of a batch. Raises `Refused`."""
    if data[:2] != _PREFIX:
        raise Refused(_explain_prefix(data))

    unpacker = msgpack.Unpacker(max_buffer_size=_HEADER_BYTES, **_STRICT)
    unpacker.feed(data[2 : 2 + _HEADER_BYTES])
    unpack = unpacker.unpack
    try:
        proposer = unpack()
        incarnation = unpack()
        sequence = unpack()
        term = unpack()
        operation_count = unpacker.read_array_header()
    except MemoryError:
        raise  # `Refused` is a result, which must not depend on this node's free memory
    except Exception as error:
        raise Refused(Malformed("the header of the batch is not msgpack")) from error
    return _header(proposer, incarnation, sequence, term, operation_count)


def _header(
    proposer: object, incarnation: object, sequence: object, term: object, operation_count: int
) -> Header:
    if not (
        type(proposer) is str
        and type(incarnation) is int
        and type(sequence) is int
        and type(term) is int
    ):
        raise Refused(Malformed("a field of the header has the wrong type"))

    if not proposer:
        raise Refused(Malformed("the proposer has no name"))
    if len(proposer) > PROPOSER_CHARS_MAX:
        raise Refused(LimitExceeded("proposer_chars", len(proposer), PROPOSER_CHARS_MAX))
    if not 0 <= incarnation | sequence | term <= SEQUENCE_MAX:  # the bound has all bits set
        raise Refused(Malformed("a number of the header is out of range"))
    return Header(proposer, incarnation, sequence, term, operation_count)


def check_size(data: bytes, header: Header, limits: Limits) -> LimitExceeded | None:
    """Return the limit that a batch exceeds, if any. Call this before decoding its operations."""
    if len(data) > limits.batch_bytes:
        return LimitExceeded("batch_bytes", len(data), limits.batch_bytes)
    if header.operation_count > limits.batch_operations:
        bound = limits.batch_operations
        return LimitExceeded("batch_operations", header.operation_count, bound)
    return None


def decode_operations(data: bytes) -> tuple[Any, ...]:
    """Decode the operations of a batch with a valid header, without checking them.

    Raises `Refused` with Malformed.
    """
    operations: tuple[Any, ...] = decode(data)[5]
    return operations


def themes_of_new(batch: bytes) -> list[int]:
    """Guess the themes of the sessions that a batch creates, without decoding it.

    Finds only themes with a name. Data of a session can look like a new session.
    """
    return [int.from_bytes(theme) for theme in _NEW.findall(batch)]


def targets_of_send(batch: bytes) -> list[tuple[int, bytes]]:
    """Like `themes_of_new`, for the themes and keys of the first messages in a batch."""
    return [
        (int.from_bytes(match[1]), batch[match.end() : match.end() + ord(match[2])])
        for match in _SEND.finditer(batch, 0, _SEARCHED_BYTES)
    ]


def _explain_prefix(data: bytes) -> UnsupportedVersion | Malformed:
    """Find out whether data is a batch of a later version, or no batch at all."""
    # A later version may have more fields, or bytes that this version cannot decode.
    unpacker = msgpack.Unpacker(max_buffer_size=64)
    unpacker.feed(data[:16])
    try:
        unpacker.read_array_header()
        version = unpacker.unpack()
    except MemoryError:
        raise  # `Refused` is a result, which must not depend on this node's free memory
    except Exception:  # noqa: BLE001 - msgpack raises many types for invalid bytes
        return Malformed("not a batch")

    if type(version) is not int or version <= BATCH_VERSION:
        return Malformed("not a batch")
    return UnsupportedVersion(version, BATCH_VERSION)


def decode(data: bytes) -> Any:  # noqa: ANN401 - any decoded value
    """Decode plain values, arrays as tuples. Raises `Refused` with Malformed."""
    try:
        return msgpack.unpackb(data, max_array_len=ARRAY_LENGTH_MAX, **_STRICT)
    except MemoryError:
        raise  # `Refused` is a result, which must not depend on this node's free memory
    except Exception as error:
        # msgpack raises many types of exceptions. Decoding has no side effects, so all can be
        # caught.
        raise Refused(Malformed("not msgpack")) from error


# Faster than `decode`, but only for bytes that `encode_value` has returned in this process.
decode_values: Final[Callable[[bytes], Any]] = partial(msgpack.unpackb, use_list=False)


# Encodes a plain value, for checkpoints and digests.
encode_value: Final[Callable[[Any], bytes]] = _pack


def fingerprint(value: Any) -> bytes:  # noqa: ANN401 - any decoded operation
    """Hash a decoded operation (16 bytes, BLAKE2b, RFC 7693), to recognise a repeated request.

    Ignores the consumer and trace of a New. Both differ if a client repeats the New over another
    connection.

    Raises `Refused` with Malformed for a value that is nested more deeply than any operation.
    msgpack has such a limit too, but it differs between versions of msgpack.
    """
    if _is_deeper(value, _DEPTH_MAX):
        raise Refused(Malformed("nested too deeply"))
    return hashlib.blake2b(_pack(_without_caller(value)), digest_size=16).digest()


def _without_caller(value: Any) -> Any:  # noqa: ANN401
    """Remove the consumer and trace from a decoded New, also inside a Txn."""
    if not isinstance(value, tuple) or not value:
        return value
    if value[0] == New.code:
        return value[:_CONSUMER_INDEX] + value[_CONSUMER_INDEX + 2 :]
    if value[0] == Txn.code:
        return tuple([_all_without_caller(field) for field in value])
    return value


def _all_without_caller(values: Any) -> Any:  # noqa: ANN401
    return tuple(map(_without_caller, values)) if isinstance(values, tuple) else values


def _is_deeper(value: Any, depth: int) -> bool:  # noqa: ANN401
    if type(value) is not tuple:
        return False
    if depth == 0:
        return True
    for field in value:  # noqa: SIM110 - a generator would cost more than the whole loop
        if type(field) is tuple and _is_deeper(field, depth - 1):
            return True
    return False
