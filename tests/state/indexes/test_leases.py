"""The cost of leases does not depend on the number of sessions, and the calendar does not grow.

`test_model` checks that stale sessions are found in time, and never early.
"""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

import pytest

from ritornello_state import Cause, Phase, StateMachine, Stored
from ritornello_state.indexes.leases import BUCKET_MS
from ritornello_state.operations import Heartbeat, New, Remove, SetLimits, SetPolicy, Store, Tick
from ritornello_state.records import ANSWERS, CHECK, CONSUMER, META, WINDOW
from tests.state.disk import Disk
from tests.state.driver import Driver

MANY = 20_000
LEASE_MS = 30_000  # the default


def filled(count: int, **settings: Any) -> Driver:
    """A machine with `count` sessions of theme 1."""
    driver = Driver()
    for start in range(0, count, 4_000):
        driver.results(*[New(1, **settings)] * min(4_000, count - start))
    # Fill the window of results, so that its size does not depend on `count`.
    for _ in range(40):
        driver.results()
    return driver


class Work:
    """The number of executed lines of Python, and of calls."""

    lines = 0
    calls = 0


@contextmanager
def count_work() -> Iterator[Work]:
    """Count executed lines and calls, which vary less than time."""
    work = Work()

    def trace(_frame: FrameType, event: str, _argument: object) -> Any:
        work.lines += event == "line"
        return trace

    def profile(_frame: FrameType, event: str, _argument: object) -> None:
        work.calls += event in {"call", "c_call"}

    before = sys.gettrace(), sys.getprofile()
    gc.disable()  # the callbacks of garbage collections would be counted
    sys.settrace(trace)
    sys.setprofile(profile)
    try:
        yield work
    finally:
        sys.setprofile(before[1])
        sys.settrace(before[0])
        gc.enable()


def work_of(action: Callable[[], object]) -> tuple[int, int]:
    action()  # do one-time work before counting
    with count_work() as work:
        action()
    assert work.lines > 0
    assert work.calls > 0
    return work.lines, work.calls


def calendar_size(machine: StateMachine) -> int:
    """The number of entries in the calendar. Uses private attributes, since no API shows it."""
    calendar = machine._tables.leases  # noqa: SLF001
    buckets = calendar._buckets  # noqa: SLF001
    entries = sum(map(len, buckets.values()))
    return entries + len(buckets) + len(calendar._numbers) + len(calendar._overdue)  # noqa: SLF001


# Cost


def test_a_heartbeat_changes_only_the_consumer() -> None:
    driver = filled(1_000, consumer=b"c")
    driver.tick(1_000)
    Disk().write_capture(driver.machine.capture_changes())
    assert driver.do(Heartbeat(b"c")) == 1_000
    disk = Disk()
    disk.torn = True  # the disk lacks the earlier records
    disk.write_capture(driver.machine.capture_changes())
    # One recorded answer was added, and one dropped.
    kinds = [one.kind for one in disk.written]
    assert sorted(kinds) == sorted([META, CONSUMER, WINDOW, ANSWERS, ANSWERS, CHECK])


@pytest.mark.slow
def test_the_cost_of_a_heartbeat_does_not_depend_on_the_number_of_sessions() -> None:
    def beat(driver: Driver) -> None:
        driver.advance(100)
        assert driver.do(Heartbeat(b"c")) == driver.machine.session_count

    costs = [work_of(partial(beat, filled(count, consumer=b"c"))) for count in (10, MANY)]
    assert costs[0] == costs[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{"repeat_after_ms": 60_000}, {"consumer": b"c"}, {}],
    ids=["stored", "active with a consumer", "active without a consumer"],
)
def test_the_cost_of_a_tick_does_not_depend_on_the_number_of_sessions(
    settings: dict[str, Any],
) -> None:
    costs = []
    for count in (1_000, MANY):
        driver = filled(count, **settings)
        costs.append(
            (
                work_of(partial(driver.advance, 100)),
                work_of(partial(driver.machine.stale, 100)),
            )
        )
    assert costs[0] == costs[1]


@pytest.mark.slow
def test_the_cost_of_finding_a_page_does_not_depend_on_the_number_of_stale_sessions() -> None:
    costs = []
    for count in (1_000, MANY):
        driver = filled(count, consumer=b"c")
        driver.tick(LEASE_MS + BUCKET_MS)
        costs.append(work_of(partial(driver.machine.stale, 100)))
        assert len(driver.machine.stale(100)) == 100
    assert costs[0] == costs[1]


# Pages


@pytest.mark.slow
@pytest.mark.parametrize("consumer", [None, b"c"], ids=["no consumer", "with a consumer"])
def test_many_stale_sessions_are_stored_page_by_page(consumer: bytes | None) -> None:
    driver = filled(MANY, consumer=consumer)
    driver.tick(LEASE_MS + BUCKET_MS)
    stored = 0
    while found := driver.machine.stale(4_000):
        assert len(found) == len(set(found)) == min(4_000, MANY - stored)
        results = driver.results(*(Store(one, epoch, 10**6, Cause.STALE) for one, epoch in found))
        assert all(isinstance(one, Stored) for one in results)
        stored += len(found)
    assert stored == MANY
    assert all(one.phase is Phase.STORED for one in driver.machine.sessions())
    assert calendar_size(driver.machine) == 0


@pytest.mark.parametrize("count", [1, 2, 3, 7, 100])
def test_a_page_is_never_too_large_and_only_empty_at_the_end(count: int) -> None:
    driver = Driver()
    names = (None, b"a", b"b", None, b"c", b"c", b"c", None, b"a")
    driver.results(*(New(1, consumer=name) for name in names))
    driver.tick(LEASE_MS + BUCKET_MS)
    left = len(names)
    while left:
        found = driver.machine.stale(count)
        assert 0 < len(found) <= count
        driver.results(*(Store(one, epoch, cause=Cause.STALE) for one, epoch in found))
        left -= len(found)
    assert driver.machine.stale(count) == []


def test_a_tick_checks_at_most_one_page_of_leases() -> None:
    driver = Driver()
    driver.results(SetLimits((("tick_page", 2),)), *(New(1) for _ in range(5)))
    calendar = driver.machine._tables.leases  # noqa: SLF001 - no API shows the checked leases
    checked = []
    for _ in range(4):
        driver.tick(10 * LEASE_MS)
        checked.append(len(calendar._overdue))  # noqa: SLF001
    assert checked == [2, 4, 5, 5]


# The calendar does not grow


def test_a_session_that_ends_early_leaves_no_entry() -> None:
    driver = Driver()
    for number in range(1, 500):
        driver.results(Tick(number * BUCKET_MS), New(1))
        assert calendar_size(driver.machine) > 0
        driver.succeed(Remove(number, 1))
        assert calendar_size(driver.machine) == 0


@pytest.mark.slow
@pytest.mark.parametrize("same", [True, False], ids=["one name", "new names"])
def test_consumers_without_sessions_leave_no_entries(same: bool) -> None:
    driver = Driver()
    lease_ms = 1_000
    driver.succeed(SetPolicy(1, (("lease_ms", lease_ms), ("progress_ms", 700))))
    driver.succeed(SetPolicy(2, (("lease_ms", 2 * lease_ms),)))
    sizes = []
    for number in range(1, 2_000):
        name = b"c" if same else b"c%d" % number
        driver.results(Tick(number * 10), New(1, consumer=name), New(2, consumer=name))
        driver.results(Remove(2 * number - 1, 1), Remove(2 * number, 1))
        sizes.append(calendar_size(driver.machine))
    # Entries stay in the calendar for one lease duration at most, so it stops growing.
    assert max(sizes) < 400
    assert max(sizes[1_000:]) <= max(sizes[:1_000]) + 8
    driver.tick(10**6)
    assert calendar_size(driver.machine) == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [True, False], ids=["leader", "follower"])
def test_reaped_consumers_leave_no_entries(is_leader: bool) -> None:
    # Followers apply the reaper's Stores, but never call `stale`.
    driver = Driver()
    for number in range(1, 500):
        driver.new(1, consumer=b"c%d" % number)
        driver.advance(LEASE_MS + BUCKET_MS)
        if is_leader:
            assert driver.machine.stale(10) == [(number, 1)]
        driver.succeed(Store(number, 1, 10**8, cause=Cause.STALE))
    driver.advance(LEASE_MS + BUCKET_MS)
    driver.advance(LEASE_MS + BUCKET_MS)
    assert calendar_size(driver.machine) <= 10


@pytest.mark.slow
def test_heartbeats_add_no_entries() -> None:
    driver = Driver()
    driver.results(*(New(1, consumer=b"c") for _ in range(100)))
    for number in range(1, 2_000):
        driver.results(Tick(number * 100), Heartbeat(b"c"))
        assert calendar_size(driver.machine) <= 4
