"""The checksum of a finished job's payload, with which a producer notices other values.

A false difference would run a job twice, so a job in doubt gets no checksum. The client repeats
these rules in `repeats.py`.
"""

from typing import Final
from zlib import crc32

from ritornello_state.records import Session

_REASON: Final = "done with the payload of checksum"
_COMMAS_MAX: Final = 64  # each part costs time
_BRACKETS_AS_COMMAS: Final = bytes.maketrans(b"{}[]", b",,,,")
_IGNORED: Final = b" \t\r\n\\"


def reason_for(session: Session) -> str:
    """The last reason of an active job that has data. Empty if it gets no checksum."""
    # Each delivery, its end, and each chunk add a revision. Any other may be from a `Replace`.
    if session.revision != 2 * session.attempts + len(session.chunks) - 1:
        return ""
    payload = session.chunks[0]
    if payload.count(b",") > _COMMAS_MAX or b"\\u" in payload:  # producers escape differently
        return ""

    # A sum does not depend on the order of a dict or set.
    text = payload.translate(_BRACKETS_AS_COMMAS, _IGNORED)
    field_count = text.count(b'":')
    return f"{_REASON} {field_count}-{sum(map(crc32, text.split(b','))):x}"
