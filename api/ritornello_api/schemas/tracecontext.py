"""The trace context (W3C Trace Context) of the request that created a session.

Consumers of the session can link the trace of each attempt to it. The server itself does not use
the trace context.
"""

import re

from ritornello_state.parents import SEPARATOR

PARENT_PATTERN = "^[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$"
STATE_PATTERN = "^[ -~]*$"
STATE_CHARS_MAX = 512

_VERSION = "00"
_NO_VERSION = "ff"
_PARENT_CHARS = 55
_SAMPLED = 1  # the only flag in version 00
_PARENT = re.compile(PARENT_PATTERN)
_STATE = re.compile(STATE_PATTERN)


def is_parent(text: str) -> bool:
    """Whether this is a well-formed `traceparent`."""
    return _PARENT.fullmatch(text) is not None


def is_state(text: str) -> bool:
    """Whether this is a well-formed `tracestate`."""
    return len(text) <= STATE_CHARS_MAX and _STATE.fullmatch(text) is not None


def pack(traceparent: str, tracestate: str) -> bytes:
    """Encode both headers for a session, in up to `ritornello_state.limits.TRACE_BYTES_MAX` bytes.

    Returns b"" if `traceparent` has an invalid id. Converts later versions of the format to version
    00 (3.2.2, 4.3).
    """
    version, trace_id, parent_id, flags = traceparent.split("-")
    if version == _NO_VERSION or not int(trace_id, 16) or not int(parent_id, 16):
        return b""
    if version != _VERSION:
        traceparent = f"{_VERSION}-{trace_id}-{parent_id}-{int(flags, 16) & _SAMPLED:02x}"
    return (f"{traceparent} {tracestate}" if tracestate else traceparent).encode()


def unpack(trace: bytes) -> tuple[str, str]:
    """The `traceparent` and the `tracestate` of a session, each empty if it is missing."""
    text = trace.partition(SEPARATOR)[0].decode("ascii", "replace")
    return text[:_PARENT_CHARS], text[_PARENT_CHARS + 1 :]


def of_headers(traceparent: str, tracestate: str) -> tuple[str, str] | None:
    """Parse the headers `traceparent` and `tracestate` (3.2 and 3.3).

    Returns None if `traceparent` is invalid. Invalid headers are ignored, as the specification
    requires.
    """
    if traceparent[_PARENT_CHARS:][:1] == "-" and traceparent[:2] != _VERSION:
        traceparent = traceparent[:_PARENT_CHARS]  # later versions may add fields
    if not is_parent(traceparent):
        return None
    return traceparent, tracestate if is_state(tracestate) else ""
