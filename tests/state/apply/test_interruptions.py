"""An interrupted session keeps its place, but no session blocks its queue.

`scenarios/interruptions.txt` has examples.
"""

from itertools import cycle
from random import Random

import pytest

from ritornello_state import Acquired, Cause, Operation
from ritornello_state import operations as op
from ritornello_state.apply.interruptions import MADE_PROGRESS
from ritornello_state.levels import LEVEL
from tests.state.apply.queues import POLICIES, THEME, acquire, drain
from tests.state.driver import Driver, replay
from tests.suite.tiers import slow_except
from tests.support.profiles import IS_LONG, SEED

LEASE_MS = 30_000
DELIVERIES_MAX = 6  # the first one, and five returns

INTERRUPTIONS = ("shutdown", "release", "failed", "stale")
RETURNS = (*INTERRUPTIONS, "disconnected", "requested", "handled", "pauses_group", "parked")


def give_back(driver: Driver, held: Acquired, how: str, reason: str = "") -> None:
    session_id, epoch, _ = held
    driver.advance(LEASE_MS if how == "stale" else 1)
    operation: Operation
    match how:
        case "release":
            operation = op.Release(b"worker", 1, Cause.SHUTDOWN, reason)
        case "stale":
            operation = op.Store(session_id, epoch, None, Cause.STALE, reason)
        case "handled":
            operation = op.Handled(0, op.Store(session_id, epoch, 0, reason=reason))
        case "parked":
            operation = op.Txn((op.Park(session_id, epoch, reason), op.Unpark(session_id)))
        case _:
            operation = op.Store(session_id, epoch, 0, Cause[how.upper()], reason)
    driver.succeed(operation)


def most_deliveries_in_a_row(random: Random, history_entries: int) -> int:
    """Let a session come back in a random pattern, while other sessions queue up behind it."""
    driver = Driver()
    policy = (("repeat_ms", 0), *random.choice(list(POLICIES.values())))
    driver.succeed(op.SetLimits((("history_entries", history_entries),)))
    driver.succeed(op.SetPolicy(THEME, policy))
    returning_id = driver.new(THEME, repeat_after_ms=0, group=random.choice(("", "ann")))

    # Short cycles find the patterns that could go on for ever.
    ways = cycle(random.choices(INTERRUPTIONS * 4 + RETURNS, k=random.randint(1, 4)))
    reasons = cycle(random.choices(("", "a", "b", MADE_PROGRESS), k=random.randint(1, 3)))
    progresses = cycle(random.choices((False, True), k=random.randint(1, 2)))

    most = 0
    for _ in range(3):
        driver.new(THEME, repeat_after_ms=0, group=random.choice(("", "bob")))
        deliveries = 0
        while (held := acquire(driver)).session_id == returning_id:
            deliveries += 1
            assert deliveries <= DELIVERIES_MAX
            if next(progresses):
                driver.succeed(op.ResetFailures(returning_id, held.epoch))
            give_back(driver, held, next(ways), next(reasons))
        driver.succeed(op.Remove(held.session_id, held.epoch))
        most = max(most, deliveries)
    return most


def test_a_session_that_keeps_coming_back_never_blocks_its_queue() -> None:
    random = Random(0)
    rows = [most_deliveries_in_a_row(random, entries) for entries in (1, 2, 3, 5, 32) * 12]
    assert max(rows) == DELIVERIES_MAX


@pytest.mark.slow
@pytest.mark.parametrize("history_entries", [*range(1, 9), 32, 1024])
def test_no_pattern_of_returns_blocks_a_queue(history_entries: int) -> None:
    random = Random(f"{SEED}/{history_entries}")
    for _ in range(2000 if IS_LONG else 150):
        most_deliveries_in_a_row(random, history_entries)


def check_place(random: Random, policy: str, how: str) -> None:
    """Compare the order after an interruption with the order without it."""
    driver = Driver()
    driver.succeed(op.SetPolicy(THEME, POLICIES[policy]))
    priorities = random.choice(((5,), (1, 5, 9)))
    groups = {}
    for group in random.choices(("", "ann", "ann", "bob"), k=8):
        driver.advance(random.randrange(3))
        priority = random.choice(priorities)
        groups[driver.new(THEME, priority=priority, repeat_after_ms=0, group=group)] = group
    expected = drain(Driver(replay(driver.batches), incarnation=2))

    give_back(driver, acquire(driver), how)
    order = drain(driver)

    if "take_turns" in policy:
        # The group has spent its turn, so only the order within each group stays.
        order.sort(key=groups.__getitem__)
        expected.sort(key=groups.__getitem__)
    assert order == expected


@pytest.mark.parametrize("policy", POLICIES)
def test_an_interrupted_session_keeps_its_place(policy: str) -> None:
    random = Random(f"{SEED}/{policy}")
    for how in INTERRUPTIONS:
        check_place(random, policy, how)


@pytest.mark.slow
@pytest.mark.parametrize("policy", POLICIES)
def test_an_interrupted_session_keeps_its_place_in_any_queue(policy: str) -> None:
    random = Random(f"{SEED}/{policy}")
    for how in INTERRUPTIONS * (500 if IS_LONG else 40):
        check_place(random, policy, how)


def check_joint_return(random: Random, level: int, policy: str) -> None:
    """Interrupt several sessions in any order, which may be all that the theme has."""
    driver = Driver(level=level)
    driver.succeed(op.SetPolicy(THEME, POLICIES[policy]))
    priorities = random.choice(((5,), (1, 5, 9)))
    groups = {}
    for _ in range(random.randint(2, 8)):
        driver.advance(random.choice((0, 5, 50)))
        priority = random.choice(priorities)
        group = "" if policy == "plain" else random.choice(("ann", "bob"))
        groups[driver.new(THEME, priority=priority, repeat_after_ms=0, group=group)] = group
    expected = drain(Driver(replay(driver.batches, level=level), incarnation=2))

    held = list(driver.succeed(op.Acquire((THEME,), random.randint(2, 8), b"worker")))
    random.shuffle(held)
    for session_id, epoch, _ in held:
        driver.advance(random.choice((0, 0, 1, 50)))
        cause = random.choice((Cause.SHUTDOWN, Cause.FAILED))
        driver.succeed(op.Store(session_id, epoch, 0, cause))

    # Only the order within each group is promised.
    assert sorted(drain(driver), key=groups.get) == sorted(expected, key=groups.get)


@pytest.mark.parametrize("level", [12, LEVEL])
@pytest.mark.parametrize("policy", slow_except(["plain", "in_order", "one of a group"], "in_order"))
def test_sessions_that_are_interrupted_together_keep_their_order(level, policy: str) -> None:
    random = Random(f"{SEED}/{policy}")
    for _ in range(2000 if IS_LONG else 10):
        check_joint_return(random, level, policy)


@pytest.mark.parametrize(("level", "repeat_ms"), [(12, 10_000), (LEVEL, 20_000)])
def test_a_short_time_limit_does_not_replace_a_long_pause(level: int, repeat_ms: int) -> None:
    driver = Driver(level=level)
    policy = (("progress_ms", 1000), ("repeat_ms", repeat_ms))
    driver.results(op.SetPolicy(7, policy), op.New(7), op.Tick(1000))
    assert driver.succeed(op.Store(1, 1, cause=Cause.STALE)).due_ms >= repeat_ms


@pytest.mark.parametrize("delay_ms", [0, 500])
def test_interrupted_sessions_win_a_tie_with_older_ids(delay_ms: int) -> None:
    driver = Driver()
    driver.tick(1000)
    waiting = [driver.new(7, repeat_after_ms=delay_ms) for _ in range(100)]
    held = [driver.new(7) for _ in range(3)]
    driver.tick(2000)
    for session_id in (held[1], held[2], held[0]):
        driver.succeed(op.Store(session_id, 1, cause=Cause.SHUTDOWN))
    assert list(driver.machine.ready_ids(7)) == held + waiting


@pytest.mark.parametrize("later_ms", [0, 50])
def test_a_stopping_worker_that_holds_all_sessions_keeps_their_order(later_ms: int) -> None:
    driver = Driver()
    driver.tick(1000)
    held = [driver.new(7) for _ in range(3)]
    for session_id in held:
        driver.advance(later_ms)
        driver.succeed(op.Store(session_id, 1, cause=Cause.SHUTDOWN))
    assert list(driver.machine.ready_ids(7)) == held


@pytest.mark.parametrize(("repeat_ms", "keeps_place"), [(10_000, True), (10_001, False)])
def test_a_short_lease_costs_no_place(repeat_ms: int, *, keeps_place: bool) -> None:
    driver = Driver()
    driver.succeed(op.SetPolicy(7, (("lease_ms", 2000), ("repeat_ms", repeat_ms))))
    held, waiting = driver.new(7), driver.new(7, repeat_after_ms=1000)
    driver.tick(3000)
    driver.succeed(op.Store(held, 1, cause=Cause.STALE))
    assert list(driver.machine.ready_ids(7)) == ([held, waiting] if keeps_place else [waiting])
