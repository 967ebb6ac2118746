"""Parses times as people write them: `90` seconds, `5m`, `1h30m`, `2 days`, or a date."""

import re
from contextlib import suppress
from datetime import datetime
from math import isfinite

NEVER_S = 1e12  # 31,000 years. Longer times are cut to this, so that no sum or date overflows

_UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_UNIT = r"ms|s(ec(ond)?s?)?|m(in(ute)?s?)?|h(ours?)?|d(ays?)?|w(eeks?)?"
# The OpenAPI document has the pattern too, and cannot ignore case with a flag.
_UNIT = re.sub("[a-z]", lambda letter: f"[{letter[0]}{letter[0].upper()}]", _UNIT)
_NUMBER = r"([0-9]+(\.[0-9]+)?|\.[0-9]+)"
_SECONDS = rf"{_NUMBER}([eE][+-]?[0-9]+)?"  # a client may print a float with an exponent
DURATION_PATTERN = rf"^({_SECONDS}|({_NUMBER} *({_UNIT}) *)+)$"

_DURATION = re.compile(DURATION_PATTERN)
_PART = re.compile(r"([0-9.]+) *(ms|[a-z])")
# `M` can mean months, except after another unit or before seconds, as in 1H30M and 5M30S.
_MONTHS = re.compile(r"[0-9.]+ *M(?![a-zA-Z]| *[0-9.]+ *[mM]?[sS])")
# A number such as 20300131, perhaps with a time, is a date and not a number of seconds.
_COMPACT_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])(\d{4}|\d{6})?")
# `fromisoformat` alone would read 09.30 as 09:00:00.30, and the zone of 2030-01-31+01:00 as a time.
_DATE = re.compile(
    r"""
    \d{4} -? \d\d -? \d\d
    (
        [T ] \d\d (:? \d\d (:? \d\d ([.,] \d+)? )? )?
        ([ ]? (Z | [+-] [\d:]+))?
    )?
    """,
    re.VERBOSE,
)


class MonthsError(ValueError):
    """A duration such as `6M` is ambiguous."""

    def __init__(self, text: str) -> None:
        super().__init__(
            f"{text[:40]!a} can mean minutes or months: write minutes as 6m, and months in days, "
            "as 180d"
        )


def duration_s(text: str) -> float | None:
    """Parse seconds, which may be negative, or a duration with units; None for any other text.

    Raises `MonthsError`.
    """
    plain = " ".join(text.split())
    if _COMPACT_DATE.fullmatch(plain):
        return None
    with suppress(ValueError):
        seconds = float(plain)
        return seconds if isfinite(seconds) else None  # `float` accepts `nan` and `inf`

    if not _DURATION.fullmatch(plain):
        return None
    if _MONTHS.match(plain):
        raise MonthsError(text)
    return sum(float(number) * _UNITS_S[unit] for number, unit in _PART.findall(plain.lower()))


def date_of(text: str) -> datetime | None:
    """Parse a date in ISO 8601, with or without a time and a zone; None for any other text."""
    plain = text.strip().upper()
    if _DATE.fullmatch(plain):
        with suppress(ValueError):  # such as 30 February
            return datetime.fromisoformat(plain)
    return None
