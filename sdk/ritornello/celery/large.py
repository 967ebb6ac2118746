"""Messages that do not fit one chunk. They are format 2, and all others stay in format 1.

A large task is the same JSON in several chunks, so workers that know only format 1 can read it. Its
first field has its size, which tells an unfinished task from foreign data.
"""

import re

from kombu.exceptions import OperationalError

from ritornello.celery.errors import STORE_ELSEWHERE

_MIB = 1 << 20
_CHUNK_BYTES = _MIB
_BYTES_MAX = 16 * _MIB - (16 << 10)  # a session also needs room for revocations
_SIZE_FIELD = b'{"format_2_bytes": %10d, '
_SIZE = re.compile(rb'\{"format_2_bytes": +(\d+), ')


def with_size(envelope: bytes) -> bytes:
    """Put the size into the JSON of a task, if that needs several chunks."""
    if len(envelope) <= _CHUNK_BYTES:
        return envelope
    fields = envelope.removeprefix(b"{")
    size_bytes = len(_SIZE_FIELD % 0) + len(fields)
    return _SIZE_FIELD % size_bytes + fields


def is_unfinished(data: bytes) -> bool:
    """Whether this is only the beginning of a task."""
    size = _SIZE.match(data)
    return size is not None and len(data) < int(size[1])


def split(data: bytes) -> list[bytes]:
    """Cut data into chunks. Raises `OperationalError` if no session can hold them."""
    if len(data) > _BYTES_MAX:
        raise OperationalError(
            f"the message was not stored in Ritornello: it has {len(data) / _MIB:.1f} MiB with "
            f"its encoding, and must stay below 16 MiB. {STORE_ELSEWHERE}"
        )
    return [data[start : start + _CHUNK_BYTES] for start in range(0, len(data), _CHUNK_BYTES)]
