"""What becomes of a run when its attempt ends? The first row that fits counts.

    The attempt                   and                             The run
    lacks a secret                                                is handed back
    has code that does not fit    another worker may fit          is handed back
    lacks its task                has not failed, for 10 minutes  is handed back

    has any error                 was cancelled meanwhile         comes back at once, to undo
    has any error                 has missed its cancellation     is removed
    has raised `Park`                                             is parked
    cannot reach its database     the worker never has            is handed back
    has raised `Later`                                            is stored
    has failed                    the error is final              is given up
    has failed                    was the last attempt            is given up
    has failed                    the next round comes first      is given up
    has failed                                                    is retried

    has waited                                                    is stored
    could not store its result                                    is stored or parked
    was one too many                                              is given up
    has ended with `Cancelled`    somebody has cancelled it       is removed
    has ended with `Cancelled`    is late, and its group waits    leaves its group
    has ended with `Cancelled`                                    is given up
    has called `restart`          was cancelled before            is removed
    has called `restart`                                          restarts
    has returned a verdict                                        is parked
    has returned                                                  finishes, or ends its round

To *give up* a run is to park it. A schedule only ends its round, because the next one is another
chance. The same holds if it is removed. A run has *missed its cancellation* if its function stops
before it can get `Cancelled`, and certainly skips no cleanup by that.

Some facts cost a request, so the table returns a `Need` when it gets to them.
"""

from enum import auto
from itertools import takewhile
from typing import NamedTuple, Protocol

from msgspec import Struct

from ritornello.common.interruptions import delay_of, found_in
from ritornello.errors import SecretMissing
from ritornello.functions.core.divergence import HAND_BACK
from ritornello.functions.core.interruptions import Later, Unreachable
from ritornello.functions.core.reports import Misfit, Report
from ritornello.functions.values.final import is_final
from ritornello.functions.values.stored_errors import Errors, summary_of
from ritornello.limits import PAUSE_MS
from ritornello.models import Cause, Policy, SessionView
from ritornello.runs.choices import Choices
from ritornello.runs.records import (
    CONTINUES_LATER,
    HANDED_BACK,
    NEEDS_SECRET,
    WAITS_FOR_KEY,
    continues_later,
    in_a_row,
    own_reason,
)
from ritornello.runs.status import WAS_CANCELLED
from ritornello.verdicts import Park, Remove, Store, Verdict

HAND_BACK_S = 600  # how long a schedule or a task waits for a worker that has its code
_HAND_BACK_MIN_S = 5
_NO_VERDICT = (
    "it returned {}(), which only handlers may do: return the result or nothing, and raise Park() "
    "to park the run"
)


class Need(Choices):
    """A field of `Circumstances` that the decision needs."""

    MISSED_CANCEL = auto()
    IN_ORDER = auto()
    RETRY_TIME = auto()


class Circumstances(Struct):
    """What the decision depends on besides the report."""

    view: SessionView
    now_ms: int
    failures: int  # failed attempts in a row, if this attempt fails too
    attempts: float
    final: tuple[type[Exception], ...]
    pause_s: float | None  # the pause before a retry; None if the theme's policy decides
    fits_nobody: bool  # whether it is certain that no worker has code for the run
    errors: Errors = "place"
    has_cancel: bool = False  # whether the run was cancelled before this attempt
    has_replayed: bool = False  # whether this attempt began with records
    answer: object = None  # the function's return value
    deadline_ms: int | None = None
    is_late: bool = False  # whether the deadline has passed
    is_scheduled: bool = False
    has_records: bool = True
    give_way_ms: int | None = None  # when a round that is failing gives way to the next one

    # These facts are None until the table asks for them with a `Need`.
    has_missed_cancel: bool | None = None
    is_in_order: bool | None = None  # whether the later runs of the group wait for this one
    retry_ms: int | None = None  # the latest time of a retry


class Next(Choices):
    """What happens to a run."""

    FINISH = auto()  # its result is stored
    RESTART = auto()
    RETRY = auto()  # the run waits for the theme's pause, unless there is a verdict
    PARK = auto()
    VERDICT = auto()  # the worker only gives the verdict
    REMOVE = auto()  # it was cancelled
    LEAVE_GROUP = auto()  # the reason is recorded as its error, before the verdict

    # Only for schedules
    END_ROUND = auto()  # see `after_round`
    GIVE_WAY = auto()  # like `END_ROUND`, for a failing round whose successor is due
    CATCH_UP = auto()  # a new round replaces the missed ones, in the same attempt
    PUT_OFF = auto()  # a record precedes the verdict, so the round does not count as missed
    DROP_CANCEL = auto()  # the cancellation came after its round had ended
    END_SCHEDULE = auto()


class AttemptEnding(NamedTuple):
    next: Next
    verdict: Verdict | None = None
    reason: str = ""  # why the run has failed, or was skipped
    failure: Exception | None = None  # set if the attempt counts as failed
    # The error that hooks get if the run ends badly without a failure
    cause: Exception | None = None
    is_final: bool = False  # whether retries cannot fix the failure
    is_skipped: bool = False


STORED = AttemptEnding(Next.VERDICT)
"""The run was stored while its function stayed, and has not come back."""

_FINISH = AttemptEnding(Next.FINISH)
_REMOVE = AttemptEnding(Next.REMOVE, Remove())


def hand_back_of(
    report: Report, others: int | None, waited_s: float | None
) -> AttemptEnding | None:
    """Decide by the first three rows. `others` counts the live workers that may fit.

    `waited_s` comes from `waited_for_code_s`. A website is often deployed before its workers.
    """
    if report.misfit is Misfit.SECRET and isinstance(report.error, SecretMissing):
        # The run waits for a worker with this secret, without a time limit.
        reason = NEEDS_SECRET + report.error.secret_id
        return AttemptEnding(Next.VERDICT, Store(HAND_BACK.after, reason, "shutdown"))
    if others:
        return AttemptEnding(Next.VERDICT, HAND_BACK)
    if report.misfit is Misfit.TASK and waited_s is not None and waited_s < HAND_BACK_S:
        after_s = max(waited_s / 4, _HAND_BACK_MIN_S)
        return AttemptEnding(Next.VERDICT, Store(after_s, HAND_BACK.reason, "shutdown"))
    return None


def waited_for_code_s(view: SessionView, failures: int, now_ms: int) -> float | None:
    """How long workers have handed a run back. None if it has failed before this attempt."""
    if failures > 1:
        return None
    # A worker that stops may have returned the run in between.
    shutdowns = takewhile(lambda end: end.cause == "shutdown", reversed(view.history))
    times_ms = (end.first_ms for end in shutdowns if end.reason == HAND_BACK.reason)
    return (now_ms - min(times_ms, default=now_ms)) / 1000


def ending_of(report: Report, run: Circumstances) -> AttemptEnding | Need:
    """Decide by the other rows."""
    error = report.error
    if error is None:
        return _without_error(report, run)

    if report.has_new_cancel:
        return _put_off(Store(0, WAS_CANCELLED), run)
    if run.has_cancel and (instead := _if_cancel_missed(error, run)):
        return instead
    if parked := found_in(error, Park):
        reason = own_reason(parked.reason)
        verdict = parked if reason == parked.reason else Park(reason)
        return AttemptEnding(Next.PARK, verdict, cause=verdict)
    if later := found_in(error, Later):
        return _put_off(_store_for(later, run), run)
    return _after_failure(error, report.misfit, run)


def _after_failure(
    error: Exception, misfit: Misfit | None, run: Circumstances
) -> AttemptEnding | Need:
    summary = summary_of(error, run.errors)
    # Other names or another number of arguments are not final: a caller may be deployed first.
    is_hopeless = is_final(error, run.final) or (misfit is Misfit.TYPES and run.fits_nobody)
    is_last = is_hopeless or run.failures >= run.attempts

    if is_last:
        reason = summary if is_hopeless else in_a_row(run.failures, summary)
        if not run.is_scheduled:
            return AttemptEnding(Next.PARK, Park(reason), failure=error, is_final=is_hopeless)
        return AttemptEnding(Next.END_ROUND, reason=reason, failure=error, is_final=is_hopeless)

    # A round that gives way is not retried if the next round would be due by then.
    if run.give_way_ms is not None:
        if run.retry_ms is None:
            return Need.RETRY_TIME
        if run.retry_ms >= run.give_way_ms:
            return AttemptEnding(Next.END_ROUND, reason=summary, failure=error)

    pause = None if run.pause_s is None else Store(run.pause_s, summary, "failed")
    return AttemptEnding(Next.RETRY, pause, failure=error)


def _without_error(report: Report, run: Circumstances) -> AttemptEnding | Need:
    if isinstance(report.verdict, Park):
        return _park_unless_cancelled(report.verdict, run)
    if report.verdict is not None:
        return AttemptEnding(Next.VERDICT, report.verdict)
    if report.spent:
        return _give_up(report.spent, run)

    # A cancelled run must not restart: it would be cancelled again and again.
    if report.is_cancelled or (report.restarts and report.has_raised_cancelled):
        return _after_deadline(report.overdue, run) if report.overdue else _cancelled(run)
    # After a replay, the next call may raise `Cancelled`. Otherwise the function has no such step.
    if report.restarts and run.has_cancel and not run.has_replayed:
        return _cancelled(run)
    if report.restarts:
        return AttemptEnding(Next.RESTART)
    if isinstance(run.answer, Verdict):
        return _park_unless_cancelled(Park(_NO_VERDICT.format(type(run.answer).__name__)), run)
    return AttemptEnding(Next.END_ROUND) if run.is_scheduled else _FINISH


def _after_deadline(reason: str, run: Circumstances) -> AttemptEnding | Need:
    """End a run that got `Cancelled` because of its deadline.

    A parked run must not block its group, or the later runs would miss their deadlines too.
    """
    if run.is_late and run.view.group and not run.is_scheduled:
        if run.is_in_order is None:
            return Need.IN_ORDER
        if run.is_in_order and run.view.history:
            return AttemptEnding(Next.LEAVE_GROUP, Remove(), reason, cause=TimeoutError(reason))
        if run.is_in_order:  # the history reads errors only of runs that were stored
            return AttemptEnding(Next.LEAVE_GROUP, Store(0, reason), reason)
    return _give_up(reason, run)


def _give_up(reason: str, run: Circumstances) -> AttemptEnding | Need:
    if run.is_scheduled:
        return AttemptEnding(Next.END_ROUND, reason=reason, cause=TimeoutError(reason))
    return _park_unless_cancelled(Park(reason), run)


def _park_unless_cancelled(verdict: Park, run: Circumstances) -> AttemptEnding | Need:
    instead = _if_cancel_missed(verdict, run)
    return instead or AttemptEnding(Next.PARK, verdict, cause=verdict)


def _if_cancel_missed(cause: Exception, run: Circumstances) -> AttemptEnding | Need | None:
    if run.has_missed_cancel is None:
        return Need.MISSED_CANCEL
    return _cancelled(run)._replace(cause=cause) if run.has_missed_cancel else None


def _cancelled(run: Circumstances) -> AttemptEnding:
    return after_cancel(is_scheduled=run.is_scheduled)


def after_cancel(*, is_scheduled: bool) -> AttemptEnding:
    """End a cancelled run that has nothing left to clean up."""
    if is_scheduled:
        return AttemptEnding(Next.END_ROUND, reason=WAS_CANCELLED, is_skipped=True)
    return _REMOVE


def _put_off(verdict: Store, run: Circumstances) -> AttemptEnding:
    looks_missed = run.is_scheduled and not run.has_records
    return AttemptEnding(Next.PUT_OFF if looks_missed else Next.VERDICT, verdict)


def _store_for(later: Later, run: Circumstances) -> Store:
    if isinstance(later, Unreachable):
        return later.verdict
    after_s = delay_of(later, run.now_ms / 1000)
    if run.deadline_ms is not None and run.deadline_ms > run.now_ms:
        after_s = min(after_s, (run.deadline_ms - run.now_ms) / 1000)
    pauses_group = later.group and bool(run.view.group)
    if run.failures > 1 and later.reason != WAITS_FOR_KEY:  # a plain `Store` would reset the count
        return Store(after_s, continues_later(later.reason), "shutdown", pause_group=pauses_group)
    default = "it has paused its group" if pauses_group else CONTINUES_LATER
    return Store(after_s, own_reason(later.reason) or default, pause_group=pauses_group)


def last_end(view: SessionView) -> Cause | None:
    """How the last attempt of a run has ended. A hand-back is no attempt."""
    return next((end for end in reversed(view.history) if end.cause != "shutdown"), None)


def longest_pause_ms(policy: Policy, failures: int) -> int:
    """The longest time until a run is retried after this many failures in a row."""
    pause_ms = policy.repeat_ms
    if policy.backoff == "exponential":
        cap_ms = policy.repeat_cap_ms
        if pause_ms != PAUSE_MS:  # the cap shortens only the default first pause
            cap_ms = max(cap_ms, pause_ms)
        pause_ms = min(pause_ms << min(failures - 1, 64), cap_ms)
    return pause_ms + pause_ms * policy.jitter_permille // 1000


# Schedules


class Times(Protocol):
    """What the tables need of a `Schedule`."""

    def is_skipped(self, at_ms: int, now_ms: int) -> bool: ...
    def next_ms(self, at_ms: int, now_ms: int) -> int: ...


class Timetable(NamedTuple):
    """What a worker knows about a round of a schedule."""

    at_ms: int  # the round's time
    now_ms: int
    plan: Times | None  # the schedule that counts, if this worker can compute it
    give_way_ms: int | None
    is_own: bool  # whether this worker's code has a schedule
    is_declared: bool  # whether the cluster says that a live worker has a schedule
    # How long workers without the schedule have handed the round back. Time without any worker does
    # not count.
    handed_back_s: int
    has_cancel: bool


def after_round(ending: AttemptEnding, times: Timetable) -> AttemptEnding | int:
    """The time of the next round. Or the ending, if this worker plans none."""
    if times.has_cancel and times.plan is None and not times.is_declared:
        return _REMOVE
    if times.plan is None:  # a worker with the schedule replays this round, and plans the next one
        return without_schedule(times)
    if ending.reason and not ending.is_skipped and times.give_way_ms:
        return times.give_way_ms  # also if that time has just passed
    return times.plan.next_ms(times.at_ms, times.now_ms)


def without_schedule(times: Timetable) -> AttemptEnding:
    """Leave a round to workers that have its schedule, or end the schedule if there are none."""
    if times.is_declared or times.handed_back_s < HAND_BACK_S:
        return AttemptEnding(Next.VERDICT, Store(1, HANDED_BACK))
    return AttemptEnding(Next.END_SCHEDULE, Remove())


def store_until(at_ms: int, now_ms: int, reason: str = "") -> Store:
    return Store(max(at_ms - now_ms, 0) / 1000, reason or "it waits for its next scheduled time")
