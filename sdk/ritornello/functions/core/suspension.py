"""When does a run leave its worker? `EventScheduler` asks when no step runs, and no event is due.

Sleeps, and waits for messages and other runs, are *durable*. The times are fields of `Pace`.

    The function waits for       and some task for    The run
    an event that is due soon                         stays
    a short poll for a message                        stays
    a timer within a minute                           stays, unless it has a durable wait
    other runs                                        stays as long as a replay would take
    durable waits or timers      nothing else         leaves until its next deadline
    durable waits                a lock or I/O        stays a while, leaves, and comes back
    a long `asyncio.sleep`       a lock               stays a minute, leaves, and comes back
    anything else                a lock or I/O        stays

No event tells a run that its lock is free. So it comes back after delays that double. So does a
run in which only a loop of timers goes on. After a `Suspend`, the function may stay in memory.
"""

from collections.abc import Collection
from typing import NamedTuple

from ritornello.functions.core.events import Event, earliest
from ritornello.functions.core.waits import For, Idle, Inspect, Outside, Pace, Wait, is_timeout

_DURABLE = frozenset((For.SLEEP, For.MESSAGE, For.RUN))
_GLANCE_MS = 1_000  # tasks that wait for a lock or for I/O can go on without any event
_BACK_MIN_MS = 1_000
_TICKS_MAX = 1_000  # a loop is slowed down after this many timers without another event
_TICK_MAX_MS = 3_600_000
_RECORDS_PER_MS = 5  # the speed of a replay on a slow machine


class IdleRun(NamedTuple):
    """A run that has nothing to do now."""

    waits: Collection[Wait]
    event: Event | None  # the next event
    now_ms: int
    next_ms: int | None  # when to decide again at the latest
    moved_ms: int  # when the function last made a call or got an event, except for timers
    written_ms: int  # when the run's last record was written
    records: int
    ticks: int  # timers since the last other event


class Suspend(NamedTuple):
    """The run leaves its worker."""

    due_ms: int | None  # when it must come back for its waits
    line: str = ""  # where a task has long waited for a lock or for I/O


def stay_or_leave(run: IdleRun, pace: Pace, inspect: Inspect) -> Idle | Suspend:
    """Decide by the table above."""
    is_durable = any(wait.kind in _DURABLE for wait in run.waits)
    is_near = run.next_ms is None or run.next_ms - run.now_ms <= pace.lone_timer_ms
    if not run.waits or _is_soon(run, pace):
        return Idle(run.next_ms)
    if is_near and not is_durable:
        return Idle(run.next_ms)

    # Wait for other runs as long as a replay would take.
    busy_ms = run.moved_ms + min(run.records // _RECORDS_PER_MS, pace.child_ms)
    if run.now_ms < busy_ms and any(wait.kind is For.RUN for wait in run.waits):
        return Idle(earliest(run.next_ms, busy_ms))

    outside, line = inspect()
    due_ms = earliest(*(_due_ms(wait, run) if is_durable else wait.until_ms for wait in run.waits))
    if outside is Outside.NOTHING:
        return Suspend(due_ms)

    # Leaving makes the function begin again from the top. So stay, unless it has a durable wait, or
    # has a long `asyncio.sleep` while no task waits for I/O.
    if not is_durable and (
        outside is Outside.ANYTHING or not any(map(_is_asyncio_sleep, run.waits))
    ):
        return Idle(run.next_ms)
    return _wait_for_outside(outside, run, pace, Suspend(due_ms, line), is_durable=is_durable)


def _is_soon(run: IdleRun, pace: Pace) -> bool:
    """Whether the next event is worth staying for."""
    if any(wait.is_poll for wait in run.waits):
        return True
    if run.event is None:
        return False
    time_ms, _, wait = run.event
    if wait.kind is For.TIMER:
        return time_ms - run.now_ms <= pace.timer_ms and not extra_ticks(wait, run.ticks)
    return wait.kind is For.SLEEP and time_ms - run.now_ms <= pace.sleep_ms


def _is_asyncio_sleep(wait: Wait) -> bool:
    return wait.kind is For.TIMER and wait.alarm is not None and not is_timeout(wait.alarm)


def _wait_for_outside(
    outside: Outside, run: IdleRun, pace: Pace, leave: Suspend, *, is_durable: bool
) -> Idle | Suspend:
    """Decide for a run in which a task waits for a lock or for I/O."""
    idle_ms = max(run.moved_ms - run.written_ms, 0)
    stay_ms = pace.outside_ms
    if outside is Outside.LOCK:
        is_brief = pace.comes_back and is_durable  # a sleep may be only a watchdog
        stay_ms = min(idle_ms // 4, pace.lock_ms) if is_brief else pace.lock_ms
    if run.now_ms < run.moved_ms + stay_ms:
        return Idle(earliest(run.next_ms, run.moved_ms + stay_ms, run.now_ms + _GLANCE_MS))

    # No event says that the wait has ended, so the run comes back after delays that double.
    back_ms = run.now_ms + max(run.now_ms - run.written_ms, _BACK_MIN_MS)
    due_ms = earliest(leave.due_ms, back_ms if pace.comes_back else None)
    return Suspend(due_ms, leave.line if idle_ms >= _BACK_MIN_MS else "")


def extra_ticks(wait: Wait, ticks: int) -> int:
    """By how many rounds a loop of timers has exceeded its limit.

    Such a loop would keep the worker for ever, or fill the journal.
    """
    if wait.kind is not For.TIMER or wait.alarm is None:
        return 0
    return max(min(ticks, wait.alarm[2] - 1) - _TICKS_MAX, 0)


def _due_ms(wait: Wait, run: IdleRun) -> int | None:
    rounds = extra_ticks(wait, run.ticks)
    if not rounds:
        return wait.until_ms
    delay_ms = min(_BACK_MIN_MS << min(rounds, 20), _TICK_MAX_MS)
    return max(wait.until_ms or 0, run.now_ms + delay_ms)
