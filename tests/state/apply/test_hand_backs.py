"""A session that is handed back unstarted is as if it had not been delivered."""

from random import Random
from typing import Any

import pytest

from ritornello_state import Cause, Phase, load
from ritornello_state import operations as op
from ritornello_state.levels import LEVEL
from ritornello_state.records import UNSTARTED
from tests.state.apply.queues import POLICIES, THEME, acquire, drain
from tests.state.driver import Driver, everything, replay
from tests.suite.tiers import slow_except
from tests.support.profiles import SEED

REASON = f"{UNSTARTED}: the worker has no free slot"
DELAY_MS = 1000


def start(policy: tuple[Any, ...] = (), level: int = LEVEL) -> Driver:
    driver = Driver(level=level)
    driver.tick(1_000_000)
    driver.succeed(op.SetPolicy(THEME, policy))
    return driver


def hand_back(driver: Driver, held: Any, after_ms: int = 0) -> Any:
    return driver.succeed(op.Store(*held[:2], after_ms, Cause.SHUTDOWN, REASON))


def backlog(random: Random, policy: str) -> Driver:
    driver = start(POLICIES[policy])
    priorities = random.choice(((5,), (1, 5, 9)))
    for group in random.choices(("", "ann", "ann", "bob"), k=8):
        driver.advance(random.randrange(3))
        priority = random.choice(priorities)
        driver.new(THEME, priority=priority, repeat_after_ms=0, group=group)
    driver.advance(1)
    return driver


@pytest.mark.parametrize(
    "way_back",
    slow_except(["at once", "released", "delayed", "woken", "restarted"], "at once", "restarted"),
)
@pytest.mark.parametrize("policy", slow_except(POLICIES, "plain", "take_turns in_order"))
def test_hand_backs_never_change_the_order(policy: str, way_back: str) -> None:
    for number in range(3):
        random = Random(f"{SEED}/{number}")
        driver = backlog(random, policy)
        expected = drain(Driver(replay(driver.batches), incarnation=2))

        for _ in range(7):  # more often than an interrupted session keeps its place
            held = [*driver.succeed(op.Acquire((THEME,), random.randint(1, 8), b"worker"))]
            random.shuffle(held)
            driver.advance(random.randrange(3))
            if way_back == "released":
                driver.succeed(op.Release(b"worker", 8, Cause.SHUTDOWN, REASON))
                continue

            for one in held:
                stored = hand_back(driver, one, 0 if way_back == "at once" else DELAY_MS)
                if way_back == "woken":
                    driver.succeed(op.Store(one.session_id, None, 0, if_revision=stored.revision))
            if way_back == "restarted":  # packs the sessions
                driver.machine = load(everything(driver.machine))
            if way_back in {"delayed", "restarted"}:
                driver.advance(DELAY_MS)
        assert drain(driver) == expected


def test_a_hand_back_leaves_no_trace_in_the_history() -> None:
    driver = start((("max_attempts", 3), ("repeat_ms", 0)))
    session_id = driver.new(THEME, repeat_after_ms=0)
    for failures in (1, 2, 3):
        for _ in range(3):
            hand_back(driver, acquire(driver))
        assert driver.machine.session(session_id).history[-1][1:3] == (REASON, 3)

        stored = driver.succeed(op.Store(*acquire(driver)[:2], None, Cause.FAILED, "KeyError"))
        session = driver.machine.session(session_id)
        assert [entry[1:3] for entry in session.history] == [("KeyError", failures)]
        assert (session.attempts, stored.parked) == (failures, failures == 3)


def test_an_interruption_after_hand_backs_keeps_the_place() -> None:
    driver = start()
    order = [driver.new(THEME, repeat_after_ms=0) for _ in range(3)]
    driver.advance(5)
    for _ in range(7):
        hand_back(driver, acquire(driver))
    driver.succeed(op.Store(*acquire(driver)[:2], 0, Cause.SHUTDOWN))
    assert drain(driver) == order


def starts_in_a_minute(random: Random, hand_back_after_ms: int | None) -> list[int]:
    """The times of real starts at 60 a minute, if half of the deliveries are handed back."""
    driver = start((("max_starts_per_minute", 60),))
    driver.apply(*[op.New(THEME, repeat_after_ms=0)] * 100)
    starts_ms, unstarted = [], []
    for _ in range(600):
        now_ms = driver.advance(100)
        while True:
            while unstarted and unstarted[0][0] <= now_ms:
                hand_back(driver, unstarted.pop(0)[1])
            acquired = driver.succeed(op.Acquire((THEME,)))
            if not acquired:
                break
            if hand_back_after_ms is not None and random.random() < 0.5:
                unstarted.append((now_ms + hand_back_after_ms, acquired[0]))
            else:
                starts_ms.append(now_ms)
    return starts_ms


def test_a_hand_back_refunds_the_rate_limit() -> None:
    assert starts_in_a_minute(Random(SEED), 0) == starts_in_a_minute(Random(SEED), None)


@pytest.mark.parametrize("limit", ["max_starts_per_minute", "max_starts_per_minute_per_group"])
@pytest.mark.parametrize("way", ["take", "new"])
def test_no_start_is_refunded_that_was_not_used(limit: str, way: str) -> None:
    driver = start(((limit, 1),))
    _, waiting = (driver.new(THEME, repeat_after_ms=0, group="ann") for _ in range(2))
    acquire(driver)
    hold = op.AcquireSession(waiting) if way == "take" else op.New(THEME, group="ann")
    held = driver.succeed(hold)
    hand_back(driver, held)
    assert not driver.succeed(op.Acquire((THEME,)))
    assert [entry.reason for entry in driver.machine.session(held[0]).history] == [REASON]

    driver.advance(60_000)
    assert driver.succeed(op.Acquire((THEME,)))


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", [100, 900, 5000])
def test_a_late_hand_back_never_exceeds_the_rate_limit(after_ms: int) -> None:
    fastest_ms = starts_in_a_minute(Random(SEED), None)
    starts_ms = starts_in_a_minute(Random(SEED), after_ms)
    for first in range(len(starts_ms)):
        for start_ms, earliest_ms in zip(starts_ms[first:], fastest_ms, strict=False):
            assert start_ms - starts_ms[first] >= earliest_ms - fastest_ms[0]


def test_the_messages_come_again() -> None:
    driver = start()
    sent = driver.succeed(op.Send((THEME, b"cart"), "add", b"book", b"[]"))
    held = acquire(driver)
    driver.succeed(op.Send((THEME, b"cart"), "add", b"pen", b"[]"))
    hand_back(driver, held)
    acquire(driver)
    assert [one.data for one in driver.machine.messages(sent.session_id)] == [b"book", b"pen"]


def test_a_postponed_session_does_not_return_to_its_place() -> None:
    driver = start()
    first, second = (driver.new(THEME, repeat_after_ms=0) for _ in range(2))
    hand_back(driver, acquire(driver), DELAY_MS)
    driver.succeed(op.Store(first, None, 60_000))
    driver.advance(DELAY_MS)
    assert driver.machine.session(first).phase is Phase.STORED
    driver.advance(60_000)
    assert drain(driver) == [second, first]


def test_at_level_13_a_hand_back_is_a_shutdown() -> None:
    driver = start(level=13)
    first, second = (driver.new(THEME, repeat_after_ms=0) for _ in range(2))
    hand_back(driver, acquire(driver), DELAY_MS)
    driver.advance(DELAY_MS)
    assert drain(driver) == [second, first]
