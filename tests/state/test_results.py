"""What kept results count as, and the room that they leave for open runs."""

import gc
import tracemalloc

import pytest

from ritornello_state import Failure, Operation, load
from ritornello_state import operations as op
from ritornello_state.indexes import fingerprints
from ritornello_state.levels import LEVEL
from ritornello_state.limits import DAY_MS, MIB, STARTS_PERCENT
from tests.state.driver import Driver, everything

DECLARE = op.Declare(b"worker", new=((7, "ship", 2, DAY_MS, b"{}"),))
START = op.New(7, data=b"call", repeat_after_ms=0)


def with_results(
    count: int, key_bytes: int, result: bytes = b'{"ok":true}', level: int = LEVEL
) -> Driver:
    driver = Driver(level=level)
    driver.tick(1_800_000_000_000)
    ids = range(1, count + 1)
    for start in range(0, count, 4000):
        batch = ids[start : start + 4000]
        keys = [b"%0*d" % (key_bytes, one) if key_bytes else None for one in batch]
        driver.results(*(op.New(7, key) for key in keys))
        driver.results(*(op.Finish(one, 1, result, DAY_MS) for one in batch))
    driver.apply(op.SetLimits((("window_batches", 1),)))
    return driver


def test_a_day_of_100_runs_a_second_with_keys_fits_a_node_of_5_gb() -> None:
    day_bytes = 100 * 86_400 * with_results(1, 36).machine.size_bytes
    assert day_bytes < 5e9 / 3 * STARTS_PERCENT / 100


def test_existing_results_count_as_less_when_the_level_rises() -> None:
    driver = with_results(1, 36, level=10)
    assert driver.machine.size_bytes == 413
    driver.raise_level(LEVEL)
    assert driver.machine.size_bytes == load(everything(driver.machine)).size_bytes == 169


@pytest.mark.slow
@pytest.mark.parametrize(("key_bytes", "result_bytes"), [(0, 11), (36, 11), (200, 1000)])
def test_a_result_counts_about_what_it_needs(
    key_bytes: int, result_bytes: int, monkeypatch
) -> None:
    # Few buckets, so that they are as full as those of a large state.
    monkeypatch.setattr(fingerprints, "FINGERPRINT_MASK", 2**19 - 1)
    # Enough results to outweigh the 170 kB of an empty state.
    driver = with_results(8000, key_bytes, bytes(result_bytes))
    machine = load(everything(driver.machine))  # packed, so the next items have new objects
    tracemalloc.start()
    try:
        loaded = load(everything(machine))
        gc.collect()
        with_state_bytes, _ = tracemalloc.get_traced_memory()
        # Count only what the state frees, because the interpreter's own tables can grow meanwhile.
        del loaded
        gc.collect()
        needed_bytes = with_state_bytes - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.75 < needed_bytes / machine.size_bytes < 1.1


@pytest.mark.parametrize("level", [10, LEVEL])
def test_removing_the_smallest_result_frees_room(level) -> None:
    driver = with_results(1, 0, b"", level)
    driver.succeed(DECLARE)
    before = driver.machine.size_bytes
    driver.succeed(op.Remove(1, None))
    assert driver.machine.deletions_of(1)
    assert driver.machine.size_bytes < before


def is_refused(
    operation: Operation, used: float, *, level: int = LEVEL, declare: Operation = DECLARE
) -> bool:
    """Whether a state that has used this percentage of its limit refuses the operation."""
    driver = Driver(level=level)
    driver.apply(declare, op.New(7), START, op.Txn((op.Link(1, ()),)))
    driver.succeed(op.Append(1, 1, bytes(int(MIB * used / 100) - driver.machine.size_bytes)))
    driver.succeed(op.SetLimits((("state_bytes", MIB),)))
    return isinstance(driver.do(operation), Failure)


OF_PRODUCERS = [
    (START, 90),
    (op.Txn((START, START)), 90),
    (op.Txn((START, op.Replace(2, None, b"the outbox"))), 90),
    (op.Send((7, b"key"), "paid", start=b"call"), 90),
    (op.New(8), 95),
    (op.Send(1, "paid"), 95),
]
OF_HOLDERS = [
    (op.Txn((START, op.Link(1, (3,)))), 95),
    (op.Txn((op.Park(1, 1), START)), 95),
    (op.Append(1, 1, b"step"), 100),
    (op.Publish(1, 1, "progress"), 100),
]


@pytest.mark.parametrize(("operation", "percent"), OF_PRODUCERS)
def test_new_runs_are_refused_first(operation: Operation, percent: int) -> None:
    assert is_refused(operation, percent)
    assert not is_refused(operation, percent - 0.5)
    assert not is_refused(operation, 99.5, declare=op.Barrier())


@pytest.mark.parametrize(("operation", "percent"), OF_HOLDERS)
def test_holders_are_not_refused_with_producers(operation: Operation, percent: int) -> None:
    assert not is_refused(operation, percent)


@pytest.mark.parametrize(("operation", "percent"), OF_PRODUCERS + OF_HOLDERS)
def test_at_level_10_steps_are_refused_last(operation: Operation, percent: int) -> None:
    assert is_refused(operation, percent, level=10)
    assert not is_refused(operation, percent - 0.5, level=10)
    assert not is_refused(operation, 99.5, level=10, declare=op.Barrier())
    assert not is_refused(operation, 99.5, level=9)


@pytest.mark.parametrize("ungrouped", [0, 5])
def test_in_order_finds_packed_sessions_among_the_results_of_their_group(ungrouped) -> None:
    driver = Driver()
    driver.succeed(op.New(7, group="a"))
    driver.succeed(op.Finish(1, 1, b"", DAY_MS))
    for group, after_ms in ("a", 0), ("a", 0), ("b", DAY_MS), ("b", 0):
        driver.succeed(op.New(7, group=group, repeat_after_ms=after_ms))
    for _ in range(ungrouped):
        driver.succeed(op.New(8, repeat_after_ms=0))

    driver.machine = load(everything(driver.machine))
    driver.succeed(op.SetPolicy(7, (("in_order", 1),)))
    assert [one.session_id for one in driver.succeed(op.Acquire((7,), 9, b"worker"))] == [2]
