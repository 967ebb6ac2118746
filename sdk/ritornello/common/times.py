"""Times as people write them: seconds, `"1h30m"`, `"2 days"`, a timedelta, or a date."""

import re
import time
from contextlib import suppress
from datetime import datetime, timedelta
from email.utils import parsedate_to_datetime
from functools import lru_cache
from math import inf, isfinite

from ritornello.common.log import Log

_log = Log("ritornello")

_UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_UNIT = r"(ms|s(?:ec(?:ond)?s?)?|m(?:in(?:ute)?s?)?|h(?:ours?)?|d(?:ays?)?|w(?:eeks?)?)"
_PART = re.compile(rf"\s*(\d+(?:\.\d+)?|\.\d+)\s*{_UNIT}(?![a-z])\s*")
_ONE_DIGIT = re.compile(r"(?<![0-9.,])[0-9](?![0-9])")  # matches the 1 in 2030-1-31
# `M` can mean months, except after another unit or before seconds, as in 1H30M and 5M30S.
_MONTHS = re.compile(r"\s*[\d.]+\s*M(?![a-zA-Z]|\s*[\d.]+\s*[mM]?[sS])")
# A number that is a date rather than seconds: 20300131, perhaps with a time.
_COMPACT_DATE = re.compile(r"\s*(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])(\d{4}|\d{6})?\s*")
# `fromisoformat` would read 09.30 as 09:00:00.30, and the zone of 2030-01-31+01:00 as a time.
_MISREAD = re.compile(r"[0-9-]{8,10}([T ][0-9]{1,2}(:?[0-9]{2})?[.,]|[+][0-9:]+$)")
_REPEATED_HEADER = re.compile(r"[0-9]+(, [0-9]+)+")  # without the space, 1,500 may be one number
_OR_DATE = ", or a date such as 2030-01-31T09:00+01:00"
_NEVER_S = 1e12  # 31,000 years. Longer times are cut to this, so that no sum or date overflows


def seconds_of(
    value: float | timedelta | datetime | str, name: str, now_s: float | None = None
) -> float:
    """Convert a time to seconds from now; 0 for a date in the past. `name` is for errors.

    `now_s`, in seconds since 1970, replaces the clock of this machine.
    """
    parsed = value if type(value) is float or type(value) is int else _read(value, name, _OR_DATE)
    if isinstance(parsed, datetime):
        if parsed.tzinfo is None:
            raise ValueError(
                f"{name} is {value}, which has no time zone: write it like 09:00+01:00"
            )
        return max(parsed.timestamp() - (time.time() if now_s is None else now_s), 0.0)

    if not 0 <= parsed < inf:
        finite = "" if parsed < 0 else ", and finite"
        raise ValueError(f"{name} is {value}; it must be 0 or more{finite}")
    return float(parsed) if parsed < _NEVER_S else _NEVER_S


def duration_of(value: float | timedelta | datetime | str, name: str) -> float:
    """Like `seconds_of`, but refuses dates: for ages, and for times that are used repeatedly."""
    if isinstance(_read(value, name, ""), datetime):
        error = TypeError if isinstance(value, datetime) else ValueError
        raise error(f'{name} is a date; it must be a duration, such as "3d"')
    return seconds_of(value, name)


def _read(value: float | timedelta | datetime | str, name: str, date_hint: str) -> float | datetime:
    match value:
        case bool():
            pass
        case int() | float() | datetime():
            return value
        case timedelta():
            return value.total_seconds()
        case str():
            return _read_text(value, name, date_hint)
    raise TypeError(f"{name} must be a time, such as 90 or '5m', not {type(value).__name__}")


def _read_text(text: str, name: str, date_hint: str) -> float | datetime:
    """Parse a number of seconds, a duration with units, or a date. Raises ValueError."""
    with suppress(ValueError):
        seconds = float(text)
        if isfinite(seconds) and not _COMPACT_DATE.fullmatch(text):  # `float` accepts `nan`, `inf`
            return seconds

    # A duration such as 1h30m: its parts must cover the whole text.
    parts_s = []
    end = 0
    lowered = text.lower()
    while part := _PART.match(lowered, end):
        unit = part[2] if part[2] == "ms" else part[2][0]
        parts_s.append(float(part[1]) * _UNITS_S[unit])
        end = part.end()
    if parts_s and end == len(lowered):
        warn_if_months(text, name)
        return sum(parts_s)

    if http_date := http_date_of(text):
        return http_date

    # `fromisoformat` refuses single digits, as in 2030-1-31, so also try with leading zeros.
    date = text.strip().upper()
    for spelling in (date, _ONE_DIGIT.sub(r"0\g<0>", date)):
        if _MISREAD.match(spelling):
            break
        with suppress(ValueError):
            return datetime.fromisoformat(spelling)

    raise ValueError(
        f"{name} is {text!r}, which is not a time: write seconds, such as 90 or 1.5, or 5m, "
        f"1h30m, 3d{date_hint}"
    )


def http_date_of(text: str) -> datetime | None:
    """Parse a date as in a `Retry-After` header. Returns None for any other text."""
    if text.rstrip().endswith("GMT"):
        with suppress(ValueError, OverflowError):
            return parsedate_to_datetime(text)
    return None


def retry_after_of(text: str) -> datetime | str:
    """Parse the date of a `Retry-After` header, or choose the longest delay of a repeated one."""
    if _REPEATED_HEADER.fullmatch(text):
        return max(text.split(", "), key=float)
    return http_date_of(text) or text


def warn_if_months(text: str, name: str) -> None:
    if _MONTHS.match(text):
        _warn_of_months(text, name)


@lru_cache  # so that a loop or a replay does not repeat the warning
def _warn_of_months(text: str, name: str) -> None:
    # Log the warning: under `-W error`, `warnings.warn` would raise, and open runs would fail.
    _log.warning(
        "%s is %r: M is read as minutes, not as months. Write minutes as 6m, and months in days, "
        "as 180d",
        name,
        text,
        extra={"code": "duration_ambiguous"},
    )
