"""Names the cause of a run's failure, so that runs with the same problem are counted together.

The same type of error at the same place is one cause. A failure without a traceback, such as a
timeout or a `Park`, is named by its text without ids.
"""

import re
from collections.abc import Sequence
from functools import lru_cache

import msgspec

from .failures import FAILURES, LOSS, LOST
from .lines import one_line
from .records import Trouble, error_in, read_as

_RECORDS_MAX = 100  # the note of the last failure is near the end of a journal
_COMPARED_CHARS = 100  # the cluster may have shortened a reason
_TYPE = re.compile(r"(?:[\w<>]+\.)*_?[A-Z]\w*(?=: |$)")
_FRAME = re.compile(r'(?:.*[/\\])?(.*)", line ([0-9]+)')
_IDS = re.compile(r"""(?<!\S)(?:'[^']*'|"[^"]*"|[^\s0-9@]*[0-9@]\S*)""")


class _Note(msgspec.Struct, gc=False):
    trouble: Trouble | None = None


_notes = msgspec.json.Decoder(_Note)


def cause_of(ending: str, reason: str, chunks: Sequence[bytes]) -> tuple[str, str, str]:
    """The cause, the error and the step of an open run. All are empty if it has not failed.

    `ending` and `reason` are those of the last attempt in the history of its session.
    """
    if ending in LOST:
        return LOSS, LOSS, ""
    if ending != "parked" and ending not in FAILURES:
        return "", "", ""
    error = error_in(reason) or "no reason was given"
    for chunk in chunks[:-_RECORDS_MAX:-1]:
        note = read_as(_notes, chunk) if chunk.startswith(b'{"n":0,') else None
        # A note with another error belongs to an earlier failure.
        if note and (found := note.trouble) and found.error.startswith(error[:_COMPARED_CHARS]):
            kind = found.error.partition(":")[0]
            frame = found.trace.rpartition('  File "')[2].partition("\n")[0]
            return _placed(kind, found.step, frame), found.error, found.step
    is_park = ending == "parked" and error == reason
    return _without_ids(error) if is_park else cause_in(error), error, ""


def cause_in(error: str) -> str:
    """The cause of a failure of which only the error's line is known, as for an ended run."""
    error = error_in(error)
    kind = _TYPE.match(error)
    return _without_ids(error) if kind is None else _placed(kind[0], "", "")


def is_cause(wanted: str, cause: str) -> bool:
    """Whether a filter selects a cause. It has the whole cause, or only the type of the error."""
    return wanted == cause or (
        " " not in wanted and cause.startswith((f"{wanted} at ", f"{wanted} in the step "))
    )


@lru_cache(256)
def _placed(kind: str, step: str, frame: str) -> str:
    found = _FRAME.match(frame)
    place = "an unknown place" if found is None else f"{found[1]}:{found[2]}"
    return one_line(f"{kind}{f' in the step {step}' if step else ''} at {place}"[:500])


def _without_ids(text: str) -> str:
    return one_line(_IDS.sub("…", text.strip()))
