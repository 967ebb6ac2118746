"""The checksum of a finished job's payload, with which a producer notices other values.

A false difference would run a job twice, so a job in doubt gets no checksum. The client repeats
these rules in `repeats.py`.
"""

from typing import Final
from zlib import crc32

from ritornello_state.records import Session

_REASON: Final = "done with the payload of checksum"
# Each node spends time on each byte and each part.
_BYTES_MAX: Final = 16_384
_COMMAS_MAX: Final = 96
_BRACKETS_AS_COMMAS: Final = bytes.maketrans(b"{}[]", b",,,,")
_IGNORED: Final = b" \t\r\n\\"


def reason_for(session: Session) -> str:
    """The last reason of an active job that has data. Empty if it gets no checksum."""
    # Each delivery, its end, and each chunk add a revision. Any other may be from a `Replace`.
    if session.revision != 2 * session.attempts + len(session.chunks) - 1:
        return ""
    payload = session.chunks[0]
    if len(payload) > _BYTES_MAX or b"\\u" in payload:  # producers escape differently
        return ""

    text = payload.translate(_BRACKETS_AS_COMMAS, _IGNORED)
    if text.count(b",") > _COMMAS_MAX:
        return ""

    # A sum does not depend on the order of a dict or set.
    parts = text.split(b",")
    field_names = {part.partition(b'":')[0] for part in parts if b'":' in part}
    return f"{_REASON} {len(field_names)}-{sum(map(crc32, parts)):x}"
