"""May an attempt begin? The first row that fits counts.

    The run                                                    The worker
    must not share this process: see `ritornello.workers.poison_isolation`     hands it back
    is cancelled, and has not begun                            removes it, or ends its round
    is a round of a schedule that
        is not due yet, and has a late cancellation            drops that message
        is not due yet                                         stores it until its time
        this code lacks, and is under way or cancelled         goes on below
        this code lacks                                        hands it back, or ends the schedule
        is failing, and must give way to the next one          ends the round
        has begun or failed, or was started by hand            goes on below
        has missed its time, with `missed="skip"`              ends the round
        has missed the next time too                           goes on below, with a new round

    has used up its attempts: see `retry_budget`                  gives it up
    is anything else                                           calls the function

In the upper rows there is no attempt, so hooks see nothing. The lower rows are attempts, and
`ending` decides what becomes of the run. A task passes the table again when its options are known.
"""

from msgspec import Struct

from ritornello.functions.core.ending import (
    AttemptEnding,
    Next,
    Times,
    Timetable,
    after_cancel,
    last_end,
    store_until,
    without_schedule,
)
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.reports import Report
from ritornello.functions.core.retry_budget import RetryBudget
from ritornello.models import SessionView
from ritornello.runs.failures import LOSS, PAUSES
from ritornello.runs.records import in_a_row
from ritornello.verdicts import Store

_MISSED = "it missed its time"


class Arrival(Struct, frozen=True):
    """A run that a worker has just taken."""

    view: SessionView
    failures: int  # failed attempts in a row, if this attempt fails too
    retry_budget: RetryBudget
    hand_back: Store | None  # set if it must not share this process
    has_cancel: bool
    times: Timetable | None  # None unless the run is a round of a schedule
    is_task: bool = False


def turned_away(run: Arrival, journal: Journal) -> AttemptEnding | None:
    """Decide by the upper rows of the table. None means that an attempt begins."""
    if run.hand_back is not None:
        return AttemptEnding(Next.VERDICT, run.hand_back)

    times = run.times
    is_early = times is not None and times.now_ms < times.at_ms
    if run.has_cancel and not is_early and not journal.may_have_effects:
        return after_cancel(is_scheduled=times is not None)
    if times is None:
        return None
    if is_early:  # a worker died after planning this round, or a cancellation has woken it
        next_step = Next.DROP_CANCEL if times.has_cancel else Next.VERDICT
        return AttemptEnding(next_step, store_until(times.at_ms, times.now_ms))
    if times.plan is not None and times.is_own:
        return _if_late(run, journal, times, times.plan)

    # Without a plan, the worker that ends a round hands it back. Another replay would not help.
    has_ended = times.plan is None and times.handed_back_s > 0
    if times.has_cancel or (journal.has_begun and not has_ended):
        return None
    return without_schedule(times)


def _if_late(run: Arrival, journal: Journal, times: Timetable, plan: Times) -> AttemptEnding | None:
    """Decide whether a round that is due is too late to run. None means that it runs."""
    # `failures` includes this attempt, so a higher count than 1 means that the round is failing.
    is_next_due = times.give_way_ms is not None and times.give_way_ms <= times.now_ms
    if run.failures > 1 and is_next_due:
        return AttemptEnding(Next.GIVE_WAY, reason=_last_failure(run.view))

    has_failed = bool(run.view.history) and run.view.history[-1].cause not in PAUSES
    if journal.has_begun or journal.call.by_hand or has_failed:
        return None

    # The round has never begun, so it may have missed its time.
    if plan.is_skipped(times.at_ms, times.now_ms):
        return AttemptEnding(Next.END_ROUND, reason=_MISSED, is_skipped=True)
    if plan.next_ms(times.at_ms, times.now_ms) <= times.now_ms:
        return AttemptEnding(Next.CATCH_UP, reason=_MISSED, is_skipped=True)
    return None


def refusal_of(run: Arrival) -> Report | None:
    """Decide by the lower rows. None means that the function is called."""
    failed = run.failures - 1
    # Check before the call whether the attempts are used up. If the function crashes its worker,
    # a check after the call is never reached.
    if failed and run.retry_budget.is_spent(last_end(run.view), failed):
        return Report(spent=in_a_row(failed, _last_failure(run.view)))
    return None


def may_stay(run: Arrival) -> bool:
    """Whether the function may go on after a wait without passing this table again."""
    return run.failures == 1 and run.times is None and not run.is_task


def _last_failure(view: SessionView) -> str:
    last = last_end(view)
    if last is not None and last.cause == "failed" and last.reason:
        return last.reason
    return LOSS
