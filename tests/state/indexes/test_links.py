"""Links and values at their limits. `scenarios/links.txt` has their rules."""

import pytest

from ritornello_state import Phase
from ritornello_state.errors import LimitExceeded
from ritornello_state.limits import (
    LINK_BYTES,
    LINK_TARGETS_MAX,
    MIB,
    SESSION_VALUES_MAX,
    UNREAD_NOTICES_MAX,
)
from ritornello_state.operations import (
    Append,
    Await,
    Finish,
    Link,
    New,
    Publish,
    Remove,
    SetLimits,
    Store,
)
from tests.state.driver import Driver

PARENT = 1


def family(count: int) -> tuple[Driver, range]:
    """An active parent that wants a notice of each of its active children."""
    driver = Driver()
    driver.results(*[New(7)] * (count + 1))
    children = range(PARENT + 1, PARENT + 1 + count)
    for start in range(0, count, LINK_TARGETS_MAX):
        driver.succeed(Link(PARENT, tuple(children[start : start + LINK_TARGETS_MAX]), 1))
    return driver, children


def test_the_end_of_a_parent_leaves_its_results_to_ticks() -> None:
    driver, children = family(250)
    driver.results(SetLimits((("tick_page", 100),)), *(Finish(one, 1) for one in children))
    machine = driver.machine
    assert machine.next_due_ms is None
    assert len(driver.apply(Remove(PARENT, 1)).raw_events) == 1
    assert machine.next_wake_ms == machine.now_ms
    for left in (150, 50, 0):
        driver.advance(0)
        assert (machine.session_count, machine.is_behind_time) == (left, left > 0)
    assert (machine.size_bytes, machine.next_wake_ms) == (0, None)


def test_a_holder_gets_every_notice_whatever_the_limits() -> None:
    driver, children = family(UNREAD_NOTICES_MAX + 5)
    limits = (("session_chunks", 1), ("session_bytes", 1), ("state_bytes", MIB))
    driver.results(SetLimits(limits), *(Finish(one, 1) for one in children))
    messages = driver.machine.messages(PARENT)
    assert [int(one.data, 16) for one in messages] == list(children)
    driver.succeed(SetLimits((("state_bytes", 100 * MIB),)))
    driver.succeed(Append(PARENT, 1, b"x"))
    driver.succeed(Await(PARENT, 1, len(children)))
    assert [one.number for one in driver.machine.messages(PARENT)] == [len(children) - 1]


@pytest.mark.slow
def test_notices_do_not_pile_up_while_nobody_holds_the_parent() -> None:
    driver, children = family(UNREAD_NOTICES_MAX + 5)
    driver.results(Await(PARENT, 1, 0), *(Finish(one, 1) for one in children))
    assert driver.machine.session(PARENT).phase is Phase.READY
    assert len(driver.machine.messages(PARENT)) == UNREAD_NOTICES_MAX


def test_a_full_state_refuses_only_new_links() -> None:
    driver, (child,) = family(1)
    other = driver.new(7, data=bytes(MIB))
    driver.results(Store(PARENT, 1), SetLimits((("state_bytes", MIB),)))
    driver.succeed(Link(PARENT, (child,), 1))
    size_bytes = driver.machine.size_bytes + LINK_BYTES
    assert driver.do(Link(PARENT, (child, other))) == LimitExceeded("state_bytes", size_bytes, MIB)


def test_the_numbers_of_targets_and_values_are_limited() -> None:
    driver, _ = family(0)
    most = LINK_TARGETS_MAX
    assert driver.do(Link(1, (1,) * (most + 1))) == LimitExceeded("link_targets", most + 1, most)
    most = SESSION_VALUES_MAX
    assert set(driver.results(*(Publish(1, 1, str(one)) for one in range(most)))) == {1}
    assert driver.do(Publish(1, 1, "more")) == LimitExceeded("session_values", most + 1, most)
    driver.succeed(Publish(1, 1, "0", b"changed"))
