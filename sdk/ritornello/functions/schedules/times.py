"""Schedules of functions.

A schedule is one session with the key `schedule`. When the session is due, a worker runs the
function. Then the session is stored until the next scheduled time. So there is only one run at a
time, and only the cluster's clock counts.

During a deployment, workers have different code, and the cluster decides which schedule counts.
"""

import re
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from functools import partial
from operator import add
from typing import Any, Literal, get_args
from zoneinfo import ZoneInfo, available_timezones

import msgspec

from ritornello.common.times import duration_of
from ritornello.fields import Seconds

Missed = Literal["once", "skip"]


_EVERY_MIN_S = 1.0
_LATE_MS = 60_000  # a run that is later than this has missed its time
_DAY_ADVICE = "see crontab(5), which has * for ?, and sat-7 for sat-sun"
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
# The unit of each field of a cron line, and its number of values. The fields are listed from the
# end of the line, because the first field, the seconds, is optional.
_FIELDS = (
    ("days of a week", 7),
    ("months of a year", 12),
    ("days of a month", 31),
    ("hours of a day", 24),
    ("minutes of an hour", 60),
    ("seconds of a minute", 60),
)


class MissingDataError(ValueError):
    """Workers need time zone data and cronsim for schedules with `cron`, but one is missing."""


class Declared(msgspec.Struct, frozen=True, omit_defaults=True):
    """A schedule in the declaration of a function."""

    every_ms: int | None = None
    cron: str | None = None
    zone: str | None = None
    missed: Missed = "once"
    give_way: bool = False


class Schedule:
    """The schedule of a function. Times are in ms since 1970.

    If time zone data or cronsim is missing, the methods raise `MissingDataError`. The constructor
    does not, because programs that only start runs need no schedule.
    """

    def __init__(
        self,
        every: Seconds | None,
        cron: str | None,
        zone: str | None,
        missed: Missed,
        *,
        give_way: bool = False,
    ) -> None:
        """Raises ValueError for invalid arguments."""
        if (every is None) == (cron is None):
            raise ValueError("a schedule needs either `every` or `cron`")
        if missed not in get_args(Missed):
            raise ValueError(f"missed is {missed!r}; it must be once or skip")

        every_ms = None
        self.every_s = 0.0  # 0 with `cron`
        if cron is not None:
            self.after_ms = _cron(cron, zone or "UTC")  # gives the scheduled time after a time
        elif every is not None:
            if zone is not None:
                raise ValueError("zone is only for schedules with cron")
            self.every_s = duration_of(every, "every")
            if self.every_s < _EVERY_MIN_S:
                raise ValueError(f"every is {every}; it must be a second or more")
            every_ms = round(self.every_s * 1000)
            self.after_ms = partial(add, every_ms)

        self.declared = Declared(every_ms, cron, zone, missed, bool(give_way))

    @classmethod
    def of(cls, declared: dict[str, Any]) -> Schedule | None:
        """Read another worker's schedule. None if this release or machine cannot compute it."""
        try:
            options = msgspec.convert(declared, Declared)
            every_s = None if options.every_ms is None else options.every_ms / 1000
            schedule = cls(every_s, options.cron, options.zone, options.missed)
            schedule.after_ms(0)
        except ValueError:
            return None
        return schedule

    def first_ms(self, now_ms: int) -> int:
        """Return the time of the first run. With `every`, the first run is due now."""
        return now_ms if self.every_s else self.after_ms(now_ms)

    def has(self, at_ms: int, now_ms: int, *, is_changed: bool) -> bool:
        """Whether a run planned for `at_ms` fits this schedule, not an earlier version of it."""
        next_ms = self.after_ms(now_ms)
        # With `every`, any earlier time may be right, because the last run may have taken long.
        may_fit = self.every_s > 0 and at_ms < next_ms and not is_changed
        return at_ms <= now_ms or at_ms == next_ms or may_fit

    def moved_ms(self, ended_ms: int | None, planned_ms: int, now_ms: int) -> int:
        """Return the time for a run that does not fit. The last run ended at `ended_ms`."""
        if not self.every_s:  # the right time may have passed since the wrong one was planned
            return self.after_ms(max(planned_ms, now_ms - _LATE_MS))
        return now_ms if ended_ms is None else max(self.after_ms(ended_ms), now_ms)

    def is_skipped(self, at_ms: int, now_ms: int) -> bool:
        return self.declared.missed == "skip" and now_ms - at_ms > _LATE_MS

    def next_ms(self, at_ms: int, now_ms: int) -> int:
        """Return the time of the run that follows the one for `at_ms`. It may have passed."""
        next_ms = self.after_ms(at_ms)
        if next_ms > now_ms:
            return next_ms
        if self.declared.missed == "skip":
            return self.after_ms(now_ms)

        # Find the latest missed time; with `every`, that is now. Millions of times may have been
        # missed, so bisect.
        moments_ms = range(at_ms, now_ms)
        last = bisect_right(moments_ms, now_ms, key=self.after_ms) - 1
        return self.after_ms(moments_ms[last])


def _cron(cron: str, zone: str) -> Callable[[int], int]:
    if not all(isinstance(option, str) for option in (cron, zone)):
        raise TypeError('cron and zone must be text, such as "0 6 * * *" and "Europe/Berlin"')
    expression = _NICKNAMES.get(cron.strip().lower(), cron)
    if "@" in expression:
        raise ValueError(f"cron is {cron!r}; use five fields, or one of {', '.join(_NICKNAMES)}")

    for field, (units, count) in zip(reversed(expression.split()), _FIELDS, strict=False):
        # Each hour begins anew, so */90 would mean every 60 minutes.
        if any(int(step) > count for step in re.findall("/([0-9]+)", field)):
            raise ValueError(
                f"cron is {cron!r}: the step in {field} is more than the {count} {units}; "
                "use `every` for such a schedule"
            )

    # Report a wrong expression or zone now, if this machine has the data to tell.
    with suppress(MissingDataError):
        _next_ms(expression, UTC, 0)
        zone_named(zone)
    return lambda after_ms: _next_ms(expression, zone_named(zone), after_ms)


def _next_ms(expression: str, zone: tzinfo, after_ms: int) -> int:
    try:
        from cronsim import CronSim, CronSimError  # noqa: PLC0415 - only workers need it
    except ModuleNotFoundError as error:
        raise MissingDataError(
            "schedules with cron need the package cronsim: install it where workers run"
        ) from error
    start = datetime.fromtimestamp(after_ms // 60_000 * 60 - 1, zone)  # before the current minute
    try:
        seconds = sorted(CronSim(expression, start).seconds)
    except CronSimError as error:
        advice = _DAY_ADVICE if "day-of" in str(error) else "see crontab(5)"
        raise ValueError(f"cron is {expression!r}: {error}; {advice}") from error

    # cronsim has cron's rule for clock changes only for five fields, so let it find the minutes.
    for minute in CronSim(" ".join(expression.split()[-5:]), start):
        for second in seconds:
            moment_ms: int = round((minute.timestamp() + second) * 1000)
            if moment_ms > after_ms:
                return moment_ms
    raise ValueError(f"cron is {expression!r}, which no date matches")


def zone_named(name: str) -> tzinfo:
    if name == "UTC":
        return UTC  # needs no time zone data
    try:
        return ZoneInfo(name)
    except (LookupError, OSError, ValueError) as error:
        if not available_timezones():
            raise MissingDataError(
                f"this machine has no time zone data, which the schedule in {name} needs: install "
                "the package tzdata where workers run"
            ) from error
        raise ValueError(f"unknown time zone {name!r}: use a name such as Europe/Berlin") from error
