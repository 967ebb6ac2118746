"""Decides whether a start with a taken key repeats the start of the job that has the key.

It does only if the inputs are known to be equal, and that job is not parked. The cluster keeps a
checksum of the input's bytes with the job, so no release may change how it is computed.
"""

from collections.abc import Iterable
from hashlib import blake2b

import msgspec

from .answers import Run
from .records import Call

_FORMAT = "0002"
_IN_FORMAT_1 = slice(4, 10)  # the other digits of that format stand for a type and a value


def checksum_of(data: bytes) -> str:
    """The checksum of a job's payload, or of `arguments_in` a call."""
    return _FORMAT + blake2b(data, digest_size=8).hexdigest()[len(_FORMAT) :]


def arguments_in(call: Call) -> bytes:
    return msgspec.json.encode((call.args, sorted(call.kwargs.items())))


def checksum_of_run(run: Run) -> str:
    """For a run that has none stored, as from `send(start=…)`. Empty if its input is unknown."""
    if not isinstance(run.args, list) or run.restarted:  # also if they are large or sealed
        return ""
    return checksum_of(arguments_in(Call(run.function, run.args, run.kwargs or {})))


def why_no_repeat(phase: str, stored: str, checksums: Iterable[str]) -> str:
    """What sets the job with the `stored` checksum apart from a start. Empty for a repeat."""
    if phase == "parked":
        return "is parked. Unpark or cancel it"
    if not stored:
        return "its input cannot be compared. Use another key"

    digits = slice(None) if stored.startswith(_FORMAT) else _IN_FORMAT_1
    is_equal = any(stored[digits] == checksum[digits] for checksum in checksums)
    return "" if is_equal else "other input. Use another key"
