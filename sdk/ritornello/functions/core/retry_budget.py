"""The number of attempts that may fail in a row, by the kind of the last failure.

                               a timeout              a death                 anything else
    a function                 `max_attempts`         `max_attempts`          `max_attempts`
    a task before its import   no limit               20 of this kind         no limit
    a task                     `max_attempts`, or 1   `max_attempts`, or 20   no limit

This is for the failures after which no worker could give up at once. A task has no limit for the
others, because a worker without its code may have failed it without running it.
"""

from math import inf

from msgspec import Struct

from ritornello.models import Cause
from ritornello.runs.failures import is_death, is_timeout

TIMEOUT = "timeout"
DEATH = "death"
OTHER = "other"


class RetryBudget(Struct, frozen=True):
    """A row of the table."""

    timeout: float = inf
    death: float = inf
    other: float = inf
    same_death: float = inf

    def is_spent(self, last: Cause | None, failures: int) -> bool:
        """Whether a run is given up after this many failures in a row, which end with `last`."""
        kind = OTHER if last is None else kind_of(last.cause, last.reason)
        if last is not None and kind == DEATH and min(last.times, failures) >= self.same_death:
            return True
        return kind in self.exhausted_failures(failures)

    def exhausted_failures(self, failures: int) -> tuple[str, ...]:
        """The kinds of failures that use up the allowance, as the last of this many in a row."""
        if failures < min(self.timeout, self.death, self.other):
            return ()
        limits = {TIMEOUT: self.timeout, DEATH: self.death, OTHER: self.other}
        return tuple(kind for kind, limit in limits.items() if failures >= limit)


def kind_of(cause: str, reason: str) -> str:
    """The column of the table for an attempt that has ended like this."""
    if is_death(cause, reason):
        return DEATH
    return TIMEOUT if cause == "failed" and is_timeout(reason) else OTHER
