"""Has the code changed? `EventScheduler` asks when a replay is stuck, and no step runs.

A replay is stuck if the journal has more, but no task waits for it. The first row that fits counts.

    The function                                       The replay
    calls a step that has failed before                does it: others may have waited for its end
    has only timers, or no wait                        waits: it is in code that has no records
    has a task in a lock, in I/O or in a timer         waits a while for that task
    calls a new step with a name                       does it: such steps can be anywhere
    calls an operation before its task's records       goes on: the operation has no record yet
    sleeps                                             ends the sleep when its time has come
    has not called a recorded operation                fails: the code has changed

A worker whose code does not fit hands the run back, if another live worker may fit. It does the
same before its first effect if the run has a patch or a named step that the code has not asked for.
The code may be older than the run, or it may be newer and have dropped that. So if no other worker
knows more, the run goes on.
"""

from typing import NamedTuple

from ritornello.functions.core.events import earliest
from ritornello.functions.core.journal import Diverged, Journal
from ritornello.functions.core.states import Waits
from ritornello.functions.core.waits import (
    Asleep,
    Deliver,
    For,
    Idle,
    Inspect,
    Outside,
    Pace,
    State,
    Wait,
)
from ritornello.runs.records import NEEDS_OTHER_CODE, Record
from ritornello.verdicts import Store

# The cause "shutdown" counts neither as an attempt nor as progress. Repeated hand-backs merge into
# one entry of the run's history.
HAND_BACK = Store(5, NEEDS_OTHER_CODE, "shutdown")

_LATE_MS = 10_000  # the function may cancel a step this much later than before
_GLANCE_MS = 100  # tasks that wait for I/O can go on without any event


class Stuck(NamedTuple):
    """A replay that cannot give its next record."""

    journal: Journal
    waits: Waits
    has_tasks: bool
    now_ms: int
    moved_ms: int  # when the function last made a call or got an event, except for timers
    timer_ms: int | None  # the end of the next timer


class Admit(NamedTuple):
    """Let these new operations begin."""

    waits: list[Wait]


Way = Admit | Deliver | Idle | Asleep | Diverged | None
"""None: the code fits so far, and new operations may come before the recorded ones."""


def after_uncalled(replay: Stuck, pace: Pace, inspect: Inspect) -> Way:
    """Decide by the table above, when the function has not called a recorded operation."""
    journal = replay.journal
    new = [*replay.waits.new]

    # Other tasks may have waited for the end of a step that failed in an earlier attempt.
    repeated = [wait for wait in new if journal.has_failed(wait.record)]
    if repeated:
        return Admit(repeated)

    # With only timers or no wait, the function is in code that has no records.
    others = [wait for wait in replay.waits.open if wait.kind is not For.TIMER]
    if not others:
        return Idle(replay.timer_ms)

    named_steps = _new_named_steps(replay.waits)
    sleep = _first_sleep(others)
    is_due = sleep is not None and (sleep.until_ms or 0) <= replay.now_ms
    outside, line = inspect() if replay.has_tasks else (Outside.NOTHING, "")
    if _may_go_on(replay, pace, outside, has_way=bool(named_steps) or is_due):
        return Idle(earliest(replay.timer_ms, replay.now_ms + _GLANCE_MS))

    # A step with a name can be anywhere, so a new one does not mean that the code has changed.
    if named_steps:
        return Admit(named_steps)

    missing = journal.missing(new[0].record if new else None)
    if new and missing is None:
        return None
    if sleep is not None:
        way = _after_sleep(sleep, others, replay.now_ms, pace)
        if way is not None:
            return way

    if missing is None:
        return None
    advice = f"a task waits too long at {line}, or else the code has changed, or a value it reads"
    return Diverged(missing.what, advice) if line else missing


def after_uncancelled(replay: Stuck, record: Record, inspect: Inspect) -> Way:
    """Decide for a replay that has not yet cancelled a step, as its next record demands."""
    after_ms = record.cancelled if isinstance(record.cancelled, int) else 0
    limit_ms = replay.moved_ms + after_ms + _LATE_MS
    named_steps = _new_named_steps(replay.waits)
    if named_steps and replay.timer_ms is None and inspect()[0] is not Outside.ANYTHING:
        return Admit(named_steps)

    if replay.now_ms < limit_ms:
        return Idle(earliest(replay.timer_ms, limit_ms))
    when = f"after {after_ms} ms in an earlier attempt"
    return Diverged(f"{record} was cancelled {when}, but not in this one")


def _new_named_steps(waits: Waits) -> list[Wait]:
    return [wait for wait in waits.new if wait.record.name is not None]


def _may_go_on(replay: Stuck, pace: Pace, outside: Outside, *, has_way: bool) -> bool:
    """Whether a task may still reach its records.

    With `has_way`, the replay can continue without that task, so it does not wait for a lock.
    """
    limit_ms = replay.moved_ms + pace.patience_ms
    if not replay.has_tasks or replay.now_ms >= limit_ms:
        return False
    has_timer = replay.timer_ms is not None and replay.timer_ms < limit_ms
    return has_timer or outside >= (Outside.ANYTHING if has_way else Outside.LOCK)


def _is_sleeping(wait: Wait) -> bool:
    return wait.kind is For.SLEEP and wait.state is State.WAITING


def _first_sleep(waits: list[Wait]) -> Wait | None:
    return min(filter(_is_sleeping, waits), key=lambda wait: wait.until_ms or 0, default=None)


def _after_sleep(
    sleep: Wait, waits: list[Wait], now_ms: int, pace: Pace
) -> Deliver | Idle | Asleep | None:
    """End a sleep whose end has no record, or wait for its time.

    The end has no record if nothing could overtake the sleep, or in an old journal.
    """
    left_ms = (sleep.until_ms or 0) - now_ms
    if left_ms <= 0:
        return Deliver(sleep)
    if left_ms <= pace.sleep_ms:  # this worker's clock may be behind
        return Idle(sleep.until_ms)
    return Asleep(sleep.until_ms) if all(map(_is_sleeping, waits)) else None
