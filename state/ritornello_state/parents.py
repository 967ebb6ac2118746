"""Names the run that has enqueued a job, so that an erasure of the run finds the job.

A run has its parent in its call, but a job's payload belongs to its handler. A link would not do
either, because it ends with the parent. So the parent's id follows the trace context in `trace`.
A result and its history row keep `trace`, and a session without a parent needs no extra bytes.
A mark before the id says that the parent's cancel reaches the job, like `follows` in a call.
"""

import re
from typing import Final

SEPARATOR: Final = b"\0"  # a trace context is printable ASCII
_PARENT: Final = re.compile(SEPARATOR + rb"([0-9a-f]{1,16})\Z")
_FOLLOWS: Final = SEPARATOR + b"!"


def with_parent(trace: bytes, parent_id: int, *, follows: bool = False) -> bytes:
    return b"%b%b%b%x" % (trace, _FOLLOWS if follows else b"", SEPARATOR, parent_id)


def follows_parent(trace: bytes, parent_id: int) -> bool:
    return trace.endswith(with_parent(b"", parent_id, follows=True))


def parent_in(trace: bytes) -> int:
    """The id of the parent in a session's `trace`, or 0."""
    match = _PARENT.search(trace) if trace else None
    return int(match[1], 16) if match else 0
