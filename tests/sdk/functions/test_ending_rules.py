"""When and how an activation ends, in cases that transcripts cannot show."""

import copy
from types import SimpleNamespace

import pytest

from ritornello import Later
from ritornello.functions.core.divergence import Admit, Stuck, after_uncalled, after_uncancelled
from ritornello.functions.core.ending import hand_back_of, longest_pause_ms, waited_for_code_s
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.reports import Misfit, Report
from ritornello.functions.core.states import Waits
from ritornello.functions.core.suspension import IdleRun, Suspend, stay_or_leave
from ritornello.functions.core.waits import Branch, For, Idle, Outside, Pace, Wait
from ritornello.runs.records import Record


def stuck_at(new, *, has_tasks=True, now_ms=0):
    journal, waits = Journal([b'{"function":"ship"}', b'{"n":1,"step":"pay"}']), Waits()
    waits.add(Wait(For.STEP, Branch(), new))
    return Stuck(journal, waits, has_tasks, now_ms, moved_ms=0, timer_ms=None)


def in_a(outside):
    return lambda: (outside, "shop.py:12")


def test_later_can_be_copied():
    later = copy.copy(Later("5m", "no stock", group=True))
    assert (later.after, later.reason, later.group) == ("5m", "no stock", True)


@pytest.mark.parametrize(
    ("backoff", "failures", "pause_ms"),
    [("fixed", 3, 1_100), ("exponential", 3, 4_400), ("exponential", 999, 66_000)],
)
def test_the_longest_pause_includes_the_jitter(backoff, failures, pause_ms):
    policy = SimpleNamespace(
        backoff=backoff, repeat_ms=1_000, repeat_cap_ms=60_000, jitter_permille=100
    )
    assert longest_pause_ms(policy, failures) == pause_ms


@pytest.mark.parametrize(("attempt", "waits"), [(1, True), (2, False)])
def test_a_task_waits_for_its_code_only_until_its_first_failure(attempt, waits):
    waited_s = waited_for_code_s(SimpleNamespace(history=()), attempt, now_ms=0)
    assert bool(hand_back_of(Report(ImportError(), Misfit.TASK), 0, waited_s)) == waits


def test_a_task_that_begins_after_a_failed_step_has_that_failure():
    parent = Branch(failure=("pay", ConnectionError()))
    assert Branch(parent).failure is parent.failure


@pytest.mark.parametrize(
    ("has_tasks", "advice"), [(True, "waits too long at shop.py:12"), (False, "now: the code has")]
)
def test_a_missing_operation_is_blamed_on_a_waiting_task_if_there_are_tasks(has_tasks, advice):
    replay = stuck_at(Record(2, step="pack"), has_tasks=has_tasks, now_ms=60_000)
    assert advice in str(after_uncalled(replay, Pace(), in_a(Outside.LOCK)))


@pytest.mark.parametrize(("outside", "way"), [(Outside.LOCK, Admit), (Outside.ANYTHING, Idle)])
def test_in_a_replay_a_new_named_step_waits_for_io_but_not_for_a_lock(outside, way):
    replay, cancelled = stuck_at(Record(step="pack", name="box")), Record(1, cancelled=5)
    assert type(after_uncalled(replay, Pace(), in_a(outside))) is way
    assert type(after_uncancelled(replay, cancelled, in_a(outside))) is way
    assert after_uncancelled(replay, cancelled, in_a(Outside.LOCK)) == Admit([*replay.waits.new])


def lull_of(*waits, ticks=0):
    waits = [Wait(For.MESSAGE, Branch()), *waits]
    return IdleRun(waits, None, 100_000, None, moved_ms=5_000, written_ms=0, records=1, ticks=ticks)


def test_a_run_that_does_not_come_back_for_a_lock_still_names_its_line():
    leave = stay_or_leave(lull_of(), Pace(comes_back=False), in_a(Outside.LOCK))
    assert leave == Suspend(None, "shop.py:12")


@pytest.mark.parametrize(
    ("ticks", "until_ms", "due_ms"),
    [(1_000, 100_500, 100_500), (1_003, 100_500, 108_000), (1_003, 200_000, 200_000)],
)
def test_a_long_loop_of_timers_is_slowed_down_but_never_woken_early(ticks, until_ms, due_ms):
    timer = Wait(For.TIMER, Branch(), alarm=("", "0 sleep", ticks + 1), until_ms=until_ms)
    run = lull_of(timer, ticks=ticks)
    assert stay_or_leave(run, Pace(), in_a(Outside.NOTHING)) == Suspend(due_ms)
