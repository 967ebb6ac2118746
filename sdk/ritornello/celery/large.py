"""Messages that do not fit one chunk. They are format 2, and all others stay in format 1.

A large task is a line with its size, and then its JSON, in several chunks. The size shows whether
the task is whole. The line is no JSON, so a worker that knows only format 1 parks the task.

Such a worker could otherwise lose the task. If the cluster does not confirm a task's start, the
worker stores the task again as one chunk, and the cluster refuses a chunk of this size.
"""

import re

from kombu.exceptions import OperationalError

from ritornello.celery.errors import STORE_ELSEWHERE

_MIB = 1 << 20
_CHUNK_BYTES = _MIB
_BYTES_MAX = 16 * _MIB - (16 << 10)  # a session also needs room for revocations
_SIZE_LINE = re.compile(rb"Celery format 2, ([0-9]+) bytes\n")


def with_size(envelope: bytes) -> bytes:
    """Put the size before the JSON of a task, if that needs several chunks."""
    if len(envelope) <= _CHUNK_BYTES:
        return envelope
    return b"Celery format 2, %d bytes\n" % len(envelope) + envelope


def without_size(data: bytes) -> bytes | None:
    """The JSON of a stored task. None if the data is only the beginning of a task."""
    size_line = _SIZE_LINE.match(data)
    if size_line is None:
        return data
    envelope = data[size_line.end() :]
    return envelope if len(envelope) >= int(size_line[1]) else None


def split(data: bytes) -> list[bytes]:
    """Cut data into chunks. Raises `OperationalError` if no session can hold them."""
    if len(data) > _BYTES_MAX:
        raise OperationalError(
            f"the message was not stored in Ritornello: it has {len(data) / _MIB:.1f} MiB with "
            f"its encoding, and must stay below 16 MiB. {STORE_ELSEWHERE}"
        )
    return [data[start : start + _CHUNK_BYTES] for start in range(0, len(data), _CHUNK_BYTES)]
