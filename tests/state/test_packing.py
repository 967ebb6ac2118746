"""Packed sessions need less memory. Answers, digests and checkpoints stay the same."""

import gc
import sys
import tracemalloc
from collections.abc import Callable, Iterator
from itertools import islice, product

import pytest

from ritornello_state import DamagedStateError, Phase, Session, StateMachine, Theme, load
from ritornello_state.indexes import fingerprints
from ritornello_state.limits import YEAR_MS
from ritornello_state.operations import (
    Acquire,
    Append,
    Declare,
    Finish,
    New,
    Remove,
    Send,
    SetLimits,
)
from tests.state.disk import Disk, whole
from tests.state.driver import Driver, contents, everything, replay, rich_batches
from tests.state.model_steps import random_batches
from tests.support.profiles import SEED

RICH_BATCHES = rich_batches()


def store_and_pack(machine: StateMachine, disk: Disk) -> None:
    disk.write_capture(machine.capture_changes())
    while machine.pack(1000):
        pass


def shown(machine: StateMachine) -> dict[int, object]:
    """What the items of a checkpoint do not have."""
    return {one.session_id: (one.phase, one.size_bytes, one.group) for one in machine.sessions()}


def listed(machine: StateMachine) -> dict[tuple[int, Phase], list[int]]:
    return {
        (theme.theme_id, phase): [
            one.session_id for one in machine.listed(theme.theme_id, 0, 1000, {phase})[0]
        ]
        for theme in machine.themes()
        for phase in Phase
    }


def compare(seed: int, batches: int) -> set[Phase]:
    """Give a random history to two machines. Returns the phases in which sessions were packed."""
    never, always, disk = StateMachine(), StateMachine(), Disk()
    phases = set()
    for index, batch in enumerate(islice(random_batches(seed), batches), 1):
        assert always.apply(index, batch) == never.apply(index, batch), (seed, index)
        store_and_pack(always, disk)
        assert always.digest() == never.digest() == disk.digest, (seed, index)
        assert shown(always) == shown(never), (seed, index)
        assert always.size_bytes == never.size_bytes, (seed, index)
        assert sorted(always.deletions()) == sorted(never.deletions()), (seed, index)
        assert listed(always) == listed(never), (seed, index)
        phases |= {
            one.phase for one in always.sessions() if one is not always.session(one.session_id)
        }
    assert never.packed_count == 0
    assert contents(always) == contents(never) == contents(load(disk)), seed
    return phases


@pytest.mark.slow
@pytest.mark.parametrize("mask", [fingerprints.FINGERPRINT_MASK, 0], ids=["usual", "colliding"])
def test_a_machine_that_always_packs_is_equal_to_one_that_never_does(mask, monkeypatch) -> None:
    monkeypatch.setattr(fingerprints, "FINGERPRINT_MASK", mask)
    phases = set().union(*(compare(seed, 200) for seed in range(4)))
    assert phases == set(Phase) - {Phase.NOTHING, Phase.ACTIVE}


@pytest.mark.long
def test_machines_are_equal_in_many_histories() -> None:
    for number in range(100):
        compare(SEED + number, 300)


def filled(count: int, data: bytes = bytes(256)) -> Driver:
    driver = Driver()
    for first in range(0, count, 1000):
        keys = (b"%016d" % one for one in range(first, min(first + 1000, count)))
        driver.apply(*(New(7, key, data, repeat_after_ms=1000) for key in keys))
    driver.batches.clear()
    return driver


@pytest.fixture
def new_objects() -> Iterator[Callable[[], int]]:
    """Counts the sessions and themes that the test has made. No cycles are collected."""

    def count() -> int:
        return sum(type(one) in {Session, Theme} for one in gc.get_objects())

    gc.disable()
    before = count()
    yield lambda: count() - before
    gc.enable()


def test_packing_frees_the_objects(new_objects: Callable[[], int]) -> None:
    driver = filled(100)
    assert new_objects() == 101
    store_and_pack(driver.machine, Disk())
    assert (driver.machine.packed_count, new_objects()) == (100, 1)


def test_only_an_operation_unpacks_a_session_and_only_until_the_next_checkpoint() -> None:
    driver, disk = filled(3), Disk()
    machine = driver.machine
    store_and_pack(machine, disk)
    driver.advance(1000)
    assert [one.phase for one in machine.listed(7, 0, 10)[0]] == [Phase.READY] * 3
    assert machine.packed_count == 3
    driver.apply(Acquire((7,)), Append(2, None, b"more"), Append(3, None, b"", if_revision=9))
    assert machine.packed_count == 0
    store_and_pack(machine, disk)
    assert machine.packed_count == 2  # the first one is active


def test_packing_ends_although_operations_keep_unpacking_sessions() -> None:
    """Otherwise, the next checkpoint would never begin."""
    driver, disk = filled(10), Disk()
    store_and_pack(driver.machine, disk)
    driver.apply(Append(1, None, b"more"))
    disk.write_capture(driver.machine.capture_changes())
    for session_id in range(2, 10, 2):
        driver.apply(Remove(session_id, None), Remove(session_id + 1, None))
        has_more = driver.machine.pack(1)
    assert not has_more


@pytest.mark.slow
def test_removed_sessions_leave_no_memory_behind() -> None:
    count = 10_000  # enough to split the tables
    driver, disk, used_bytes = Driver(), Disk(), []
    driver.apply(SetLimits((("window_batches", 1),)))
    tracemalloc.start()
    try:
        for first in range(1, 3 * count, count):
            batches = [range(one, one + 1000) for one in range(first, first + count, 1000)]
            for ids in batches:
                driver.results(*(New(7, repeat_after_ms=0) for _ in ids))
            store_and_pack(driver.machine, disk)
            assert driver.machine.packed_count == count
            for ids in batches:
                driver.results(*(Remove(one, None) for one in ids))
            store_and_pack(driver.machine, disk)
            driver.batches.clear()
            gc.collect()
            used_bytes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert used_bytes[2] - used_bytes[1] < 5 * count


@pytest.mark.parametrize("done", list(product([False, True], repeat=2)))
@pytest.mark.parametrize("more_keys", [0, 4])
def test_loading_tells_equal_keys_from_equal_fingerprints(done, more_keys, monkeypatch) -> None:
    monkeypatch.setattr(fingerprints, "FINGERPRINT_MASK", 0)
    driver = Driver()
    for theme, key, is_done in (7, b"a", done[0]), (8, b"a", True), (7, b"b", done[1]):
        driver.succeed(New(theme, key, repeat_after_ms=None if is_done else 0))
        if is_done:
            driver.succeed(Finish((theme, key), 1, b"", 1000))
    for number in range(more_keys):  # then open sessions have more keys than results
        driver.succeed(New(7, b"%d" % number))
    items = list(everything(driver.machine))
    loaded = load(items)
    assert [loaded.session(target).session_id for target in ((7, b"a"), (8, b"a"))] == [1, 2]
    assert loaded.session((8, b"b")) is None

    def with_key_a(item):
        return item._replace(fields=tuple(b"a" if one == b"b" else one for one in item.fields))

    with pytest.raises(DamagedStateError, match="another session has the same key"):
        load(map(with_key_a, items))


def test_large_sessions_are_not_packed() -> None:
    machine = filled(1, bytes(4096)).machine
    store_and_pack(machine, Disk())
    assert machine.packed_count == load(whole(machine)).packed_count == 0


def test_a_capture_of_the_whole_state_unpacks_sessions_only_when_it_reads_them() -> None:
    """It counts bytes, because the garbage collector may not know compiled objects."""
    driver = filled(500, bytes(1000))
    store_and_pack(driver.machine, Disk())
    assert driver.machine.packed_count == 500
    tracemalloc.start()
    try:
        driver.machine.capture_everything()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 500 * 100


def test_a_capture_of_the_whole_state_has_a_packed_session_as_it_was() -> None:
    driver = filled(2)
    store_and_pack(driver.machine, Disk())
    before = contents(driver.machine)
    capture = driver.machine.capture_everything()
    driver.apply(Append(1, None, b"more"), Remove(1, None), Remove(2, None))
    assert contents(load(item for piece in capture.pieces() for item in piece)) == before


def test_a_capture_of_the_whole_state_has_packed_groups_and_deletions_as_they_were() -> None:
    driver, disk = Driver(), Disk()
    driver.succeed(Declare(b"worker", new=((7, "ship", 2, 1000, b"{}"),)))
    for session_id in (1, 2, 3):
        driver.succeed(New(7, group="Zoë"))
        driver.succeed(Finish(session_id, 1, b"", 1000))
    driver.succeed(Remove(1, None))
    store_and_pack(driver.machine, disk)
    before = contents(driver.machine)
    assert driver.machine.deletions_of(1)

    capture = driver.machine.capture_everything()
    driver.succeed(Remove(2, None))
    driver.advance(10 * YEAR_MS)
    assert (driver.machine.session_count, list(driver.machine.deletions())) == (0, [])
    assert contents(load(item for piece in capture.pieces() for item in piece)) == before
    store_and_pack(driver.machine, disk)
    assert contents(load(disk)) == contents(driver.machine)


@pytest.mark.slow
def test_tables_that_are_split_find_all_their_entries() -> None:
    count = 9000  # more than one dict holds
    driver = filled(0)
    for first in range(0, count, 1000):
        ids = range(first + 1, first + 1001)
        driver.apply(*(New(7, b"%d" % one, repeat_after_ms=0, group=str(one)) for one in ids))
        driver.apply(*(Send(one, "paid", b"") for one in ids))
    driver.machine = machine = load(everything(driver.machine))
    assert machine.packed_count == count
    assert sorted(machine.with_messages()) == [*range(1, count + 1)]
    assert all(machine.session((7, b"%d" % one)).group == str(one) for one in range(1, count + 1))
    for first in range(0, count, 1000):
        driver.apply(*(Remove((7, b"%d" % one), None) for one in range(first + 1, first + 1001)))
    assert (machine.session_count, machine.size_bytes) == (0, 0)


def test_a_session_with_many_messages_is_not_packed() -> None:
    driver = filled(1)
    driver.apply(*[Send(1, "paid", b"")] * 100)
    loaded = load(whole(driver.machine))
    assert (loaded.packed_count, shown(loaded)) == (0, shown(driver.machine))


@pytest.mark.slow
def test_each_part_of_a_dismantled_machine_frees_few_objects() -> None:
    parts = filled(12_000, b"").machine.dismantle()
    while parts:
        before = sys.getallocatedblocks()
        parts.pop()
        assert before - sys.getallocatedblocks() < 8000


def test_a_dismantled_machine_is_freed_with_its_parts(new_objects: Callable[[], int]) -> None:
    machine = replay(RICH_BATCHES)
    machine.capture_changes()
    parts = machine.dismantle()
    del machine
    assert new_objects() > 0
    parts.clear()
    assert new_objects() == 0
