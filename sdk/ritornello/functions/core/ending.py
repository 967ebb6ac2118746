"""Decides what becomes of a run when an activation has ended."""

from enum import auto
from typing import NamedTuple

from msgspec import Struct

from ritornello.functions.core.interruptions import Later, found_in
from ritornello.functions.values.final import is_final, summary_of
from ritornello.models import Policy
from ritornello.runs.choices import Choices
from ritornello.runs.records import in_a_row, own_reason
from ritornello.times import seconds_of
from ritornello.verdicts import Park, Store, Verdict

_LATER_MAX_S = 10 * 365 * 86_400  # the cluster's default limit


class Outcome(NamedTuple):
    """How an activation has ended. With none of these, the function has returned."""

    error: Exception | None = None  # of the function, of a step, or of the worker
    leaves: Store | None = None  # the function waits
    is_cancelled: bool = False  # the function has let `Cancelled` pass
    restarts: bool = False
    is_told: bool = False  # an operation has raised `Cancelled`
    has_new_cancel: bool = False  # the run was cancelled while the function failed
    overdue: str = ""  # why the function got `Cancelled`, if nobody has cancelled the run


RETURNED = Outcome()


class Circumstances(Struct, frozen=True):
    """What the decision depends on besides the outcome."""

    failures: int  # in a row, if this attempt counts as one
    attempts: int
    final: tuple[type[Exception], ...]
    is_scheduled: bool
    has_group: bool
    now_ms: int
    deadline_ms: int | None = None


class Next(Choices):
    """What happens to a run."""

    FINISH = auto()  # its result is stored
    RESTART = auto()
    REMOVE = auto()  # it was cancelled
    VERDICT = auto()  # it is stored or parked
    NEXT_TIME = auto()  # it gives way to the next run of its schedule
    RETRY = auto()


class Ending(NamedTuple):
    next: Next
    verdict: Verdict | None = None  # for `VERDICT`
    reason: str = ""  # for `NEXT_TIME`: why the run has failed, or was skipped
    failure: Exception | None = None  # set if the attempt counts as failed
    is_final: bool = False  # whether retries cannot fix the failure
    is_skipped: bool = False


_FINISH = Ending(Next.FINISH)


def ending_of(outcome: Outcome, run: Circumstances) -> Ending:
    error = outcome.error
    if error is None:
        if outcome.leaves is not None:
            return Ending(Next.VERDICT, outcome.leaves)
        # After a restart, it would be cancelled again and again.
        if outcome.is_cancelled or (outcome.restarts and outcome.is_told):
            return given_up(outcome.overdue, run) if outcome.overdue else Ending(Next.REMOVE)
        if outcome.restarts:
            return Ending(Next.RESTART)
        return Ending(Next.NEXT_TIME) if run.is_scheduled else _FINISH
    if outcome.has_new_cancel:  # undo the steps now, not after a pause
        return Ending(Next.VERDICT, Store(0, "it was cancelled"))
    if parked := found_in(error, Park):
        reason = own_reason(parked.reason)
        return Ending(Next.VERDICT, parked if reason == parked.reason else Park(reason))
    if later := found_in(error, Later):
        after_s = min(seconds_of(later.after, "after", run.now_ms / 1000), _LATER_MAX_S)
        if run.deadline_ms is not None and run.deadline_ms > run.now_ms:
            after_s = min(after_s, (run.deadline_ms - run.now_ms) / 1000)
        pauses_group = later.group and run.has_group
        reason = own_reason(later.reason) or (
            "it has paused its group" if pauses_group else "it continues later"
        )
        return Ending(Next.VERDICT, Store(after_s, reason, pause_group=pauses_group))
    if is_final(error, run.final):
        return given_up(summary_of(error), run)._replace(failure=error, is_final=True)
    if run.failures >= run.attempts:
        return given_up(in_a_row(run.failures, summary_of(error)), run)._replace(failure=error)
    return Ending(Next.RETRY, failure=error)


def given_up(reason: str, run: Circumstances) -> Ending:
    """A scheduled run is not parked, because its next time is another chance."""
    if run.is_scheduled:
        return Ending(Next.NEXT_TIME, reason=reason)
    return Ending(Next.VERDICT, Park(reason))


def longest_pause_ms(policy: Policy, failures: int) -> int:
    """The longest time until a run is retried after this many failures in a row."""
    pause_ms = policy.repeat_ms
    if policy.backoff == "exponential":
        pause_ms = min(pause_ms << min(failures - 1, 64), policy.repeat_cap_ms)
    return pause_ms + pause_ms * policy.jitter_permille // 1000
