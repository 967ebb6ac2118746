"""Keeps the `checksum` of the request `new`, which only producers compute and compare.

It is in the session's `trace`, which outlasts the payload: after the trace context, and before
any parent.
"""

import re

from ritornello_state.parents import SEPARATOR

PATTERN = "^[0-9a-f]{16}$"

_MARK = SEPARATOR + b"#"
_CHECKSUM = re.compile(PATTERN)


def is_checksum(text: str) -> bool:
    return _CHECKSUM.fullmatch(text) is not None


def with_checksum(trace: bytes, checksum: str) -> bytes:
    return trace + _MARK + checksum.encode()


def checksum_in(trace: bytes) -> str:
    """The checksum in a session's `trace`, or empty."""
    return trace.partition(_MARK)[2].partition(SEPARATOR)[0].decode("ascii", "replace")
