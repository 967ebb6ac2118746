"""One key cannot fill the state, and a full state drains."""

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest

from ritornello_state import Failure, Operation, load
from ritornello_state import operations as op
from ritornello_state.levels import LEVEL
from ritornello_state.limits import MIB
from tests.state.driver import Driver, everything
from tests.suite.tiers import slow_except

WORK, NEXT = 7, 8
KEY = WORK, b"busy"
DAY_MS = 86_400_000
DECLARE = op.Declare(b"worker", new=((9, "ship", 0, 0, b"{}"),))


def small(level: int = LEVEL) -> Driver:
    driver = Driver(level=level)
    driver.succeed(op.SetLimits((("state_bytes", MIB),)))
    return driver


def fill(driver: Driver, data: bytes = b"x" * 5000) -> int:
    """Send messages to new keys until the state refuses even a small one. Returns their number."""
    sent = 0
    for body in (data, b""):
        while not isinstance(driver.do(op.Send((WORK, b"%d" % sent), "m", body, b"0")), Failure):
            sent += 1
    return sent


def renew(driver: Driver, start: bytes = b"") -> int:
    """Begin a session with the busy key, and finish it. Returns its id."""
    driver.succeed(op.Send(KEY, "m", start=start))
    session_id, epoch, _ = driver.succeed(op.AcquireSession(KEY))
    driver.succeed(op.Handled(1, op.Finish(KEY, epoch, bytes(100_000), DAY_MS)))
    return int(session_id)


@pytest.mark.parametrize("start", [b"", b'{"function":"chat"}'], ids=["sessions", "runs"])
def test_only_the_oldest_results_that_lost_their_key_are_evicted(start: bytes) -> None:
    driver = small()
    driver.succeed(op.NameTheme(WORK, "chat"))
    keyless, parent = driver.new(NEXT), driver.new(NEXT)
    driver.succeed(op.Finish(keyless, 1, b"result", DAY_MS))
    linked = renew(driver, start)
    driver.succeed(op.Link(parent, (linked,)))

    ids = [renew(driver, start) for _ in range(30)]
    machine = driver.machine = load(everything(driver.machine))
    assert machine.superseded_ids(*KEY) == [linked, *ids[-9:-1]]
    assert machine.size_bytes + machine.evictable_bytes <= MIB

    # Refused data evicts nothing.
    assert driver.apply(op.New(NEXT, data=bytes(MIB))).evicted == ()
    assert driver.apply(op.New(NEXT, data=bytes(100_000))).evicted == ((ids[-9], WORK),)
    fill(driver)
    assert [*filter(machine.session, (keyless, linked, *ids))] == [keyless, linked, ids[-1]]


def test_a_lower_limit_evicts_page_by_page() -> None:
    driver = Driver()
    for _ in range(15):
        renew(driver)
    lower = op.SetLimits((("state_bytes", MIB), ("tick_page", 2)))
    assert [len(driver.apply(lower).evicted) for _ in range(4)] == [2, 2, 1, 0]


REPLY = op.New(NEXT, data=b"x" * 5000, repeat_after_ms=0, group="ada")
RECIPES: dict[str, Callable[[Any], list[Operation]]] = {
    "save progress": lambda held: [op.Append(*held, bytes(9000)), op.Remove(*held)],
    "pass on": lambda held: [op.Txn((REPLY, op.Remove(*held)))],
    "converse": lambda held: [
        op.Txn((op.Replace(*held, b"x" * 5000), op.Handled(1, op.Store(*held))))
    ],
    "answer once": lambda held: [op.Txn((REPLY, op.Replace(*held, b"1"))), op.Remove(*held)],
}


@pytest.mark.parametrize("has_functions", [False, True], ids=["plain", "with functions"])
@pytest.mark.parametrize("recipe", slow_except(RECIPES, "converse"))
def test_a_full_state_drains(recipe: str, *, has_functions: bool) -> None:
    driver = small()
    keys = count()
    backlog = fill(driver)
    if has_functions:
        driver.succeed(DECLARE)
    for attempt in range(4):  # an outage adds entries to each history, which no limit refuses
        failure = 0, op.Cause.FAILED, str(attempt) * 200
        acquired = driver.succeed(op.Acquire((WORK,), backlog))
        driver.apply(*(op.Store(*held[:2], *failure) for held in acquired))
    driver.machine = load(everything(driver.machine))
    assert driver.machine.size_bytes > 1.1 * MIB

    for _ in range(backlog):
        [acquired] = driver.succeed(op.Acquire((WORK,)))
        for operation in RECIPES[recipe](acquired[:2]):
            driver.succeed(op.Idempotent(b"%d" % next(keys), DAY_MS, operation))
        for reply in driver.succeed(op.Acquire((NEXT,))):
            driver.succeed(op.Remove(*reply[:2]))


@pytest.mark.slow
def test_all_small_sessions_can_grow_before_any_ends() -> None:
    driver = small()
    backlog = fill(driver, b"")
    driver.machine = load(everything(driver.machine))
    for _ in range(backlog):
        [(session_id, epoch, _)] = driver.succeed(op.Acquire((WORK,)))
        driver.succeed(op.Append(session_id, epoch, bytes(500)))
        driver.succeed(op.Store(session_id, epoch, DAY_MS))


def test_a_holder_cannot_add_headroom_for_ever() -> None:
    driver = small()
    fan_out = op.Txn((op.Touch(driver.new(), 1), *[op.New(NEXT, repeat_after_ms=0)] * 50))
    while not isinstance(driver.do(fan_out), Failure):
        assert driver.machine.size_bytes <= 1.65 * MIB


def test_producers_are_admitted_as_at_level_12() -> None:
    assert fill(small()) == fill(small(level=12))


def test_beyond_its_headroom_a_holder_can_only_trade_data() -> None:
    driver = small()
    held = driver.new(data=bytes(1_000_000)), 1
    driver.succeed(op.Append(*held, bytes(150_000)))
    assert driver.do(op.Append(*held, bytes(5000))).limit == "state_bytes"
    assert driver.do(op.Txn((op.Touch(*held), REPLY))).position == 1
    large = op.New(NEXT, data=bytes(570_000))
    driver.succeed(op.Txn((large, large, op.Remove(*held))))
