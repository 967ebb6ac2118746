"""Writes that no limit may reject still cannot take the state far above its limit.

The first tests are correct programs of levels 12 and 13. They must keep working.
"""

from itertools import count
from typing import Any

import pytest

from ritornello_state import Cause, Failure, Phase, load
from ritornello_state import operations as op
from ritornello_state.levels import LEVEL
from ritornello_state.limits import DAY_MS, MIB, MINUTE_MS
from tests.state.driver import Driver, everything
from tests.suite.tiers import slow_except

WORK, OTHER = 7, 8
each_release = pytest.mark.parametrize("level", sorted({12, 13, LEVEL}))


def start(level: int = LEVEL, limit_bytes: int = MIB) -> Driver:
    driver = Driver(level=level)
    driver.succeed(op.SetLimits((("state_bytes", limit_bytes),)))
    return driver


def queue(driver: Driver, theme: int, sessions: int, data: bytes = b"") -> list[int]:
    return [driver.new(theme, data=data, repeat_after_ms=0) for _ in range(sessions)]


def finish_all(
    driver: Driver, theme: int, result: bytes, keep_ms: int = DAY_MS, concurrency: int = 1
) -> int:
    """Finish sessions until none is delivered. Returns their number."""
    finished = 0
    while acquired := driver.succeed(op.Acquire((theme,), concurrency)):
        for session_id, epoch, _ in acquired:
            driver.succeed(op.Finish(session_id, epoch, result, keep_ms))
        finished += len(acquired)
    return finished


def lower_the_limit(driver: Driver) -> None:
    driver.succeed(op.SetLimits((("state_bytes", MIB),)))
    assert driver.machine.size_bytes > 2 * MIB


@each_release
def test_a_full_state_drains_into_results_that_fit_the_headroom(level: int) -> None:
    driver = start(level)
    backlog = 0
    while not isinstance(driver.do(op.New(WORK, data=bytes(20_000), repeat_after_ms=0)), Failure):
        backlog += 1
    assert finish_all(driver, WORK, bytes(21_800)) == backlog
    assert driver.machine.size_bytes > 1.08 * MIB


@each_release
def test_results_that_are_smaller_than_their_sessions_drain_any_state(level: int) -> None:
    driver = start(level, 64 * MIB)
    queue(driver, WORK, 50, bytes(100_000))
    queue(driver, OTHER, 50)
    lower_the_limit(driver)
    assert finish_all(driver, OTHER, b"sent") == 50
    assert finish_all(driver, WORK, bytes(90_000)) == 50


@each_release
def test_large_results_that_expire_soon_need_no_administrator(level: int) -> None:
    driver = start(level)
    queue(driver, WORK, 40)
    finished = 0
    for _ in range(10):
        finished += finish_all(driver, WORK, bytes(300_000), MINUTE_MS)
        driver.advance(MINUTE_MS)
    assert finished == 40


@each_release
def test_a_backlog_above_a_lowered_limit_drains_after_a_small_result(level: int) -> None:
    driver = start(level, 64 * MIB)
    queue(driver, WORK, 1)
    queue(driver, WORK, 50, bytes(100_000))
    lower_the_limit(driver)
    finished = finish_all(driver, WORK, bytes(2000), MINUTE_MS)
    driver.advance(MINUTE_MS)
    assert finished + finish_all(driver, WORK, bytes(2000), MINUTE_MS) == 51


@each_release
def test_large_results_never_stop_another_theme(level: int) -> None:
    driver = start(level)
    queue(driver, WORK, 20)
    queue(driver, OTHER, 20)
    finish_all(driver, WORK, bytes(500_000), concurrency=10)
    assert finish_all(driver, OTHER, b"sent") == 20


@each_release
def test_a_session_can_be_cancelled_however_large_the_results_are(level: int) -> None:
    driver = start(level)
    waiting = driver.new(WORK, repeat_after_ms=DAY_MS)
    queue(driver, WORK, 10)
    finish_all(driver, WORK, bytes(500_000), concurrency=10)
    driver.succeed(op.Txn((op.AcquireSession(waiting), op.Remove(waiting, 1))))


@each_release
@pytest.mark.parametrize(
    "causes", [(Cause.FAILED,), (Cause.FAILED, Cause.SHUTDOWN, Cause.REQUESTED, Cause.DISCONNECTED)]
)
def test_max_attempts_holds_in_a_state_far_above_its_limit(level: int, causes: Any) -> None:
    driver = start(level, 64 * MIB)
    driver.succeed(op.SetPolicy(WORK, (("max_attempts", 12), ("repeat_ms", 0))))
    [failing] = queue(driver, WORK, 1)
    queue(driver, OTHER, 30, bytes(100_000))
    lower_the_limit(driver)

    # A success comes first, so that `attempts` is not the number of failures.
    [(_, epoch, _)] = driver.succeed(op.Acquire((WORK,)))
    driver.succeed(op.Store(failing, epoch, 0))
    failures = 0
    for number in count():
        [(_, epoch, _)] = driver.succeed(op.Acquire((WORK,)))
        cause = causes[number % len(causes)]
        failures += cause is not Cause.SHUTDOWN
        if driver.succeed(op.Store(failing, epoch, None, cause, f"error {number}")).parked:
            break
        assert failures < 12

    session = driver.machine.session(failing)
    assert (failures, session.phase, session.last_reason) == (12, Phase.PARKED, f"error {number}")


@pytest.mark.parametrize("level", sorted({13, LEVEL}))
def test_a_verdict_is_deduplicated_in_a_state_far_above_its_limit(level: int) -> None:
    driver = start(level, 64 * MIB)
    first, second = driver.new(WORK), driver.new(WORK)
    queue(driver, OTHER, 30, bytes(100_000))
    lower_the_limit(driver)
    for request in (
        op.Idempotent(b"single", DAY_MS, op.Store(first, 1, 0)),
        op.Idempotent(b"txn", DAY_MS, op.Txn((op.Store(second, 1, 0),))),
    ):
        assert driver.succeed(request) == driver.succeed(request)


# The bound


def overflow(concurrency: int = 10) -> Driver:
    """A state of 16 MiB, in which 400 sessions would leave 191 MiB of results."""
    driver = start(limit_bytes=16 * MIB)
    queue(driver, WORK, 400)
    queue(driver, OTHER, 5)
    finish_all(driver, WORK, bytes(500_000), concurrency=concurrency)
    return driver


@pytest.mark.parametrize("concurrency", slow_except([1, 10, 64], 10))
def test_results_exceed_the_bound_only_by_the_active_sessions(concurrency: int) -> None:
    driver = overflow(concurrency)
    machine = driver.machine = load(everything(driver.machine))
    assert 0 < machine.size_bytes - machine.overflow_bytes <= concurrency * 501_000
    assert [theme.theme_id for theme in machine.overflowing()] == [WORK]
    assert driver.succeed(op.Acquire((WORK,))) == ()

    waiting = next(machine.ready_ids(WORK))
    take = op.AcquireSession(waiting)
    assert driver.do(take).limit == "state_bytes"
    assert driver.do(op.Txn((take, op.Finish(waiting, 1, bytes(500_000), DAY_MS)))).position == 0


def test_a_transaction_cannot_take_a_session_in_order_to_finish_it() -> None:
    driver = overflow()
    first, second, *_ = driver.machine.ready_ids(WORK)
    take = op.AcquireSession(first)
    for operations in (
        (take, op.AcquireSession(second), op.Remove(second, 1)),
        (take, op.Store(first, 1, 0), take, op.Finish(first, 2, bytes(500_000), DAY_MS)),
    ):
        assert driver.do(op.Txn(operations)).position == 0


def test_a_theme_continues_once_only_its_open_sessions_overfill_the_state() -> None:
    driver = start(limit_bytes=16 * MIB)
    backlog = len(queue(driver, WORK, 160, bytes(100_000)))
    acquired = driver.succeed(op.Acquire((WORK,), 10))
    for session_id, epoch, _ in acquired[:3]:
        driver.succeed(op.Finish(session_id, epoch, bytes(1_000_000), MINUTE_MS))
    for session_id, epoch, _ in acquired[3:]:
        driver.succeed(op.Append(session_id, epoch, bytes(500_000)))
        driver.succeed(op.Store(session_id, epoch, 0))
    assert driver.succeed(op.Acquire((WORK,))) == ()

    driver.advance(MINUTE_MS)
    assert driver.machine.size_bytes > driver.machine.overflow_bytes
    assert finish_all(driver, WORK, b"sent") == backlog - 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "remedy",
    [
        op.SetLimits((("state_bytes", 32 * MIB),)),
        op.Txn(tuple(op.Remove(session_id, None) for session_id in range(1, 11))),
        op.Tick(DAY_MS),
    ],
    ids=["a higher limit", "removed results", "expired results"],
)
def test_capacity_resumes_the_deliveries(remedy: op.Operation) -> None:
    driver = overflow()
    assert WORK in driver.apply(remedy).awake
    assert finish_all(driver, WORK, b"small") == 360


def test_other_themes_can_save_progress_and_pass_work_on_during_an_overflow() -> None:
    driver = overflow()
    driver.succeed(op.Declare(b"worker", new=((9, "ship", 0, 0, b"{}"),)))
    for session_id, epoch, _ in driver.succeed(op.Acquire((OTHER,), 5)):
        driver.succeed(op.Append(session_id, epoch, bytes(100_000)))
        driver.succeed(op.Txn((op.New(9, repeat_after_ms=0), op.Append(session_id, epoch, b"1"))))
        driver.succeed(op.Remove(session_id, epoch))
    assert driver.do(op.New(OTHER)).limit == "state_bytes"


@pytest.mark.slow
def test_a_pause_outlasts_an_overflow() -> None:
    driver = overflow()
    driver.succeed(op.Pause(WORK))
    driver.machine = load(everything(driver.machine))
    driver.tick(DAY_MS)
    assert driver.succeed(op.Acquire((WORK,))) == ()
    driver.succeed(op.Resume(WORK))
    assert driver.succeed(op.Acquire((WORK,)))


@pytest.mark.slow
def test_failures_add_at_most_three_entries_to_each_session_above_the_limit() -> None:
    driver = start()
    sessions = len(queue(driver, WORK, 200))
    for attempt in range(20):
        failure = 0, Cause.FAILED, f"{attempt:256}"
        acquired = driver.succeed(op.Acquire((WORK,), sessions))
        driver.apply(*(op.Store(*held[:2], *failure) for held in acquired))
        assert driver.machine.size_bytes <= 1.1 * MIB + 500
    assert all(session.failures == 20 for session in driver.machine.sessions())


def test_a_short_history_does_not_turn_requested_retries_into_failures() -> None:
    driver = start(limit_bytes=64 * MIB)
    [session_id] = queue(driver, WORK, 1)
    queue(driver, OTHER, 30, bytes(100_000))
    lower_the_limit(driver)
    ends = [(Cause.FAILED, "a"), *[(Cause.REQUESTED, "")] * 30]
    for cause, reason in [*ends, (Cause.FAILED, "b"), (Cause.FAILED, "c")]:
        _, epoch, _ = driver.succeed(op.AcquireSession(session_id))
        driver.succeed(op.Store(session_id, epoch, None, cause, reason))

    history = driver.machine.session(session_id).history
    assert [entry.cause for entry in history] == [Cause.FAILED, Cause.REQUESTED, Cause.FAILED]
    assert sum(entry.times for entry in history) == 33


def test_interruptions_cannot_block_a_queue_with_a_short_history() -> None:
    driver = start(limit_bytes=64 * MIB)
    queue(driver, OTHER, 30, bytes(100_000))
    first, second = queue(driver, WORK, 2)
    lower_the_limit(driver)
    for number in range(7):
        driver.advance(1)
        [(session_id, epoch, _)] = driver.succeed(op.Acquire((WORK,)))
        if session_id != first:
            break
        driver.succeed(op.Store(session_id, epoch, 0, Cause.SHUTDOWN, str(number)))
    assert session_id == second


@pytest.mark.slow
@pytest.mark.parametrize("in_txn", [False, True])
def test_idempotency_keys_of_verdicts_are_bounded(*, in_txn: bool) -> None:
    driver = start()
    queue(driver, WORK, 500)
    keys = count()
    for _ in range(60):
        stores = [op.Store(*held[:2], 0) for held in driver.succeed(op.Acquire((WORK,), 500))]
        verdicts = [op.Txn((store,)) if in_txn else store for store in stores]
        requests = [op.Idempotent(b"%200d" % next(keys), DAY_MS, verdict) for verdict in verdicts]
        assert not any(isinstance(result, Failure) for result in driver.results(*requests))
    assert 16 * MIB < driver.machine.size_bytes < 18.4 * MIB

    driver.tick(DAY_MS)
    assert driver.succeed(op.Acquire((WORK,)))
