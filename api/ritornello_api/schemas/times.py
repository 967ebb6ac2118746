"""Times as people write them: `90` seconds, `5m`, `1h30m`, `2 days`, or a date with its zone."""

import logging
import re
import time
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache

M_IS_MINUTES = (
    "M is read as minutes, not as months. Write minutes as 6m, and months in days, as 180d"
)

_UNITS_MS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
_UNIT = r"ms|s(ec(ond)?s?)?|m(in(ute)?s?)?|h(ours?)?|d(ays?)?|w(eeks?)?"
_UNIT = re.sub("[a-z]", lambda letter: f"[{letter[0]}{letter[0].upper()}]", _UNIT)  # ignore case
_NUMBER = r"([0-9]{1,9}(\.[0-9]{1,9})?|\.[0-9]{1,9})"
_PART = rf"{_NUMBER} *({_UNIT}) *"
DURATION_PATTERN = rf"^({_NUMBER}|({_PART}){{1,6}})$"
_DAY = r"[0-9]{4}-(0[1-9]|1[0-2])-(0[1-9]|[12][0-9]|3[01])"
_HOUR = r"([01][0-9]|2[0-3]):[0-5][0-9]"
_DATE = rf"{_DAY}T{_HOUR}(:[0-5][0-9](\.[0-9]{{1,9}})?)?(Z|[+-]{_HOUR})"
TIME_PATTERN = rf"^({DURATION_PATTERN[1:-1]}|{_DATE})$"  # the usual form of dates; others work, too
# `M` can mean months, except after another unit or before seconds, as in 1H30M and 5M30S.
_MONTHS = re.compile(r"\s*[\d.]+\s*M(?![a-zA-Z]|\s*[\d.]+\s*[mM]?[sS])")
# A number such as 20300131, perhaps with a time, is a date and not a number of seconds.
_COMPACT_DATE = re.compile(r"\s*(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])(\d{4}|\d{6})?\s*")
# `fromisoformat` would read 09.30 as 09:00:00.30, and the zone of 2030-01-31+01:00 as a time.
_MISREAD = re.compile(r"[0-9-]{8,10}([T ][0-9]{1,2}(:?[0-9]{2})?[.,]|[+][0-9:]+$)")


def duration_ms(text: str) -> int | None:
    """Parse a duration; None if it is invalid."""
    plain = " ".join(text.lower().split())
    if not re.fullmatch(DURATION_PATTERN[1:-1], plain) or _COMPACT_DATE.fullmatch(plain):
        return None
    if plain[-1].isdigit():
        return round(float(plain) * 1000)
    if may_mean_months(text):
        _warn_of_months()
    parts = re.findall(r"([0-9.]+) *(ms|[a-z])", plain)
    return round(sum(float(number) * _UNITS_MS[unit] for number, unit in parts))


def may_mean_months(text: str) -> bool:
    """Whether a duration begins with a number and `M`, which is read as minutes."""
    return _MONTHS.match(text) is not None


@cache  # only once, so that callers cannot fill the log
def _warn_of_months() -> None:
    # Users configure this name.
    logging.getLogger("ritornello_api.words.times").warning(
        "a request has a time such as 6M: %s", M_IS_MINUTES
    )


def until_ms(text: str) -> float | None:
    """Parse a duration, or the time from now until a date; None if it is invalid."""
    if not is_date(text):
        return _lasting_ms(text)
    date = _date(text)
    if date is None or date.tzinfo is None:
        return None
    return max(date.timestamp() - time.time(), 0) * 1000


def is_date(text: str) -> bool:
    """Whether a text is a date, not a duration."""
    return _lasting_ms(text) is None and _date(text) is not None


def utc_date(text: str) -> datetime | None:
    """Parse a date, which is in UTC unless it has an offset; None if it is invalid."""
    date = _date(text)
    if date is None:
        return None
    try:
        return date.astimezone(UTC) if date.tzinfo else date.replace(tzinfo=UTC)
    except OverflowError:  # before the year 1 or after 9999
        return None


def _date(text: str) -> datetime | None:
    """Parse a date in ISO 8601. Its parts can have one digit: 2030-1-31."""
    plain = text.strip().upper()
    for spelling in (plain, re.sub(r"(?<![0-9.,])[0-9](?![0-9])", r"0\g<0>", plain)):
        if _MISREAD.match(spelling):
            break
        with suppress(ValueError):
            return datetime.fromisoformat(spelling)
    return None


def _lasting_ms(text: str) -> float | None:
    try:
        return None if _COMPACT_DATE.fullmatch(text) else float(text) * 1000
    except ValueError:
        return duration_ms(text)
