"""The work of a log entry does not grow with the state, and no work is lost by paging it.

Work is the number of function calls. The same random batches are applied to a state, and to one of
ten times its size.
"""

import sys
from dataclasses import replace
from random import Random

import pytest

from ritornello_state import Done, Limits, load, tables
from ritornello_state import operations as op
from ritornello_state.errors import LimitExceeded, Overloaded, TxnAborted
from tests.state.disk import whole
from tests.state.driver import Driver, machine_at, parked_messages
from tests.suite.tiers import slow_except
from tests.support.profiles import SEED

is_interpreted = pytest.mark.skipif(
    tables.__file__.endswith(".so"), reason="calls in compiled code cannot be counted"
)

LIMITS = Limits(tick_page=8)
SMALL = 40  # this fills several pages
LARGE = 10 * SMALL
INBOX = 20
GROUPED, EXPIRING, ENDING, RESTARTING, ERASED, BUSY = range(1, 7)
RATE = "max_starts_per_minute_per_group"
HOUR = ("lease_ms", 3_600_000)


def key(number):
    return b"%d" % number


def populated(size, level=16):
    """A state in which each theme has `size` groups, or `size` sessions with messages."""
    driver = Driver(machine_at(level, LIMITS))
    driver.results(*[op.SetPolicy(theme, (HOUR,)) for theme in range(1, 7)])
    driver.succeed(op.SetPolicy(GROUPED, ((RATE, 1),)))
    groups = [f"g{number}" for number in range(size)]
    driver.results(*[op.New(GROUPED, repeat_after_ms=0, group=group) for group in groups * 3])
    driver.succeed(op.Acquire((GROUPED,), size))

    # Operations name equally many sessions in both states. Only `size` of these have messages.
    for theme in (EXPIRING, ENDING, RESTARTING, ERASED):
        start = b"next" if theme == RESTARTING else None
        driver.results(*[op.New(theme, key(number)) for number in range(LARGE)])
        # These stay, or tidying the theme's index would add its page to a random entry.
        driver.results(*[op.New(theme)] * (LARGE // 2))
        for _ in range(INBOX):
            driver.results(*[op.Send((theme, key(n)), "m", start=start) for n in range(size)])
    driver.results(*[op.Park((EXPIRING, key(number)), 1) for number in range(LARGE)])

    driver.succeed(op.New(BUSY, b"busy"))
    driver.results(*[op.Send((BUSY, b"busy"), "m")] * 5 * size)
    return driver


def random_batches(random, driver):
    """Each kind of large work, in a random order."""

    def ids_of(theme):
        return tuple(driver.machine.session((theme, key(n))).session_id for n in range(LARGE))

    def ending(theme):
        return random.choice(
            (
                [op.RemoveMany(ids_of(theme), (1,) * LARGE)],
                [op.Finish(session_id, 1, b"", 1000) for session_id in ids_of(theme)],
                [op.Handled(INBOX // 2, op.Store(session_id, 1)) for session_id in ids_of(theme)],
                [op.Cancel(session_id, force=1) for session_id in ids_of(theme)],
                [op.Txn((op.Remove(session_id, 1),)) for session_id in ids_of(theme)],
            )
        )

    settings = [(name, 1) for name in ("in_order", "take_turns", "max_active_per_group")]
    settings += [("in_order", 0), ("take_turns", 0), (RATE, 600), (RATE, 0)]
    batches = [[op.SetPolicy(GROUPED, (setting,))] for setting in settings]
    batches += [
        [op.Tick(70_000)],
        [op.SetPolicy(EXPIRING, (("keep_parked_ms", 1),))],
        ending(ENDING),
        ending(RESTARTING),
        [op.Erase(ids_of(ERASED), 3_600_000)],
        [op.New(BUSY, b"busy", on_conflict=op.OnConflict.RETURN_EXISTING)] * 50,
    ]
    return random.sample(batches, len(batches))


def work_of(driver, operations):
    batch = driver.batch(*operations)
    calls = 0

    def count(_frame, event, _argument):
        nonlocal calls
        calls += event in {"call", "c_call"}

    sys.setprofile(count)
    try:
        driver.apply_bytes(batch)
    finally:
        sys.setprofile(None)
    return calls


def most_work(seed, size, level):
    """For each batch: the most work of it, or of one of the Ticks that finish its work."""
    driver = populated(size, level)
    maxima = []
    for batch in random_batches(Random(seed), driver):
        work = [work_of(driver, batch), work_of(driver, [op.Tick(driver.machine.now_ms + 1)])]
        while driver.machine.is_behind_time:
            work.append(work_of(driver, [op.Tick(driver.machine.now_ms + 1)]))
        maxima.append((batch[0], max(work)))
    return maxima


def growing(seed, level):
    pairs = zip(most_work(seed, SMALL, level), most_work(seed, LARGE, level), strict=True)
    return [(first, small, large) for (first, small), (_, large) in pairs if large > 1.25 * small]


@is_interpreted
@pytest.mark.slow
@pytest.mark.parametrize("number", range(4))
def test_the_work_of_an_entry_does_not_grow_with_the_state(number):
    assert growing(f"{SEED}/{number}", level=16) == []


@is_interpreted
@pytest.mark.slow
def test_the_count_detects_the_unbounded_work_of_level_15():
    kinds = {type(first) for first, _, _ in growing(0, level=15)}
    assert {op.SetPolicy, op.Erase} < kinds


@pytest.mark.parametrize("message_count", [100, 1000])
def test_an_end_parks_one_page_and_ticks_park_the_rest_in_order(message_count):
    driver = Driver(machine_at(limits=LIMITS))
    sent = [key(number) for number in range(message_count)]
    driver.results(op.New(ENDING), *[op.Send(1, "m", data) for data in sent])

    applied = driver.apply(op.Remove(1, 1))
    assert applied.parkings == [(1, ENDING, message_count)]
    assert len(parked_messages(driver.machine)) == LIMITS.tick_page

    driver.machine = load(whole(driver.machine))
    while driver.machine.is_behind_time:
        assert len(driver.apply(op.Tick(1)).raw_events) <= 2 * (LIMITS.tick_page + 64)
    assert [message.data for message in parked_messages(driver.machine)] == sent


def test_a_repeated_erase_leaves_no_parked_message_and_no_bundle():
    driver = Driver(machine_at(limits=LIMITS))
    for session_id in (1, 2):
        driver.succeed(op.New(ERASED))
        driver.results(*[op.Send(session_id, "m", b"secret")] * 200)
    driver.results(op.Remove(1, 1), op.Remove(2, 1))
    driver.advance(1)

    left_counts = []
    ids = (1, 2)
    while left_count := driver.succeed(op.Erase(ids, 1000)):
        left_counts.append(left_count)
        ids = ids[-left_count:]
    assert left_counts[0] == 2
    assert "secret" not in repr(list(whole(driver.machine)))


def test_ends_that_were_overloaded_succeed_when_they_are_repeated():
    driver = populated(SMALL)
    ids = [driver.machine.session((ENDING, key(n))).session_id for n in range(LARGE)]
    entry_count = 0
    while ids:
        done = driver.succeed(op.RemoveMany(tuple(ids), (1,) * len(ids)))
        ids = [id for id, result in zip(ids, done.results, strict=True) if result == Overloaded(20)]
        assert len(ids) < SMALL  # sessions with few messages are never refused
        entry_count += 1

    while driver.machine.is_behind_time:
        driver.advance(1)
    assert entry_count == 10
    assert len(parked_messages(driver.machine)) == SMALL * INBOX


def test_a_transaction_passes_over_at_most_one_more_inbox_than_session_chunks():
    driver = populated(SMALL)
    driver.succeed(op.SetLimits((("session_chunks", 5 * INBOX),)))
    ends = [op.Remove((ENDING, key(number)), 1) for number in range(7)]

    refused = driver.do(op.Txn(tuple(ends)))
    assert refused == TxnAborted(6, LimitExceeded("txn_messages", 6 * INBOX, 5 * INBOX))
    assert isinstance(driver.do(op.Txn(tuple(ends[:6]))), Done)


@pytest.mark.parametrize("number", slow_except(range(8), 0))
def test_a_restarted_node_agrees_with_one_that_is_reindexing(number):
    """A loaded state has complete queues at once, and the other one only after some Ticks."""
    random = Random(f"{SEED}/{number}")
    running, restarted = (Driver(machine_at(limits=Limits(tick_page=3))) for _ in range(2))
    held = []
    delivery_count = 0

    for _ in range(400):
        setting = random.choice(("in_order", "take_turns", "max_active_per_group", RATE))
        value = random.choice((0, 60, 600) if setting == RATE else (0, 1))
        target = random.choice(held)[:2] if held else (1, 1)
        weights = {
            op.New(
                GROUPED, repeat_after_ms=random.choice((0, 50)), group=random.choice("abcde")
            ): 4,
            op.SetPolicy(GROUPED, ((setting, value),)): 1,
            op.Tick(running.machine.now_ms + random.choice((1, 100, 1000))): 10,
            op.Acquire((GROUPED,), 2): 4,
            op.Txn((op.Acquire((GROUPED,), 2), op.Remove(10**6, None))): 1,
            op.Finish(*target, b"", 5000): 4,
            op.Store(
                *target, 0, op.Cause.SHUTDOWN, random.choice(("", "handed back unstarted"))
            ): 2,
        }
        [operation] = random.choices(list(weights), list(weights.values()))

        restarted.machine = load(whole(restarted.machine))
        applied = running.apply(operation)
        assert replace(restarted.apply(operation), awake=()) == replace(applied, awake=())
        assert restarted.machine.digest() == running.machine.digest()

        if isinstance(operation, op.Acquire):
            held += applied.results[0]
            delivery_count += len(applied.results[0])
        elif isinstance(operation, op.Finish | op.Store):
            held = [session for session in held if session[:2] != target]
    assert delivery_count > 20
