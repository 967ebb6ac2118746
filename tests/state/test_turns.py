"""Groups that take turns: none starves, and no place stays empty. This needs no model."""

from collections import defaultdict
from random import Random

import pytest

from ritornello_state import Acquired, Phase, Session, load
from ritornello_state.operations import Acquire, New, Remove, SetPolicy, Store, Txn
from tests.state.driver import Driver, everything
from tests.suite.tiers import slow_except

THEME, PLACES = 7, 3


def offered(sessions: list[Session], per_group: int, in_order: int) -> dict[str, int]:
    """The priority of the session that each group could begin now."""
    groups = defaultdict[str, list[Session]](list)
    for one in sorted(sessions, key=lambda one: one.session_id):
        groups[one.group].append(one)
    found = {}
    for name, its in groups.items():
        active = [one.phase for one in its].count(Phase.ACTIVE)
        ready = [one for one in (its[:1] if in_order else its) if one.phase is Phase.READY]
        if ready and active < (in_order or per_group or PLACES):
            found[name] = min(one.priority for one in ready)
    return found


@pytest.mark.parametrize("seed", slow_except(range(6), 1))
def test_no_group_is_served_twice_while_another_waits(seed: int) -> None:
    random, driver = Random(seed), Driver()
    per_group, in_order = ((0, 0), (2, 0), (0, 1))[seed % 3]
    limits = ("max_active", PLACES), ("max_active_per_group", per_group), ("in_order", in_order)
    driver.succeed(SetPolicy(THEME, (*limits, ("take_turns", 1))))
    driver.results(*[New(THEME, priority=1, repeat_after_ms=0, group="large")] * 40)
    held: list[Acquired] = []
    passed: dict[tuple[str, int], set[str]] = {}  # the groups that went before a waiting one
    for step in range(150):
        driver.advance(1)
        if random.random() < 0.7:
            group = random.choice(("large", "a", "b", f"new {step}"))
            priority = random.choice((0, 1, 1, 1))
            driver.new(THEME, priority=priority, repeat_after_ms=0, group=group)
        if held and random.random() < 0.8:
            one = held.pop(random.randrange(len(held)))
            again = Store(one.session_id, one.epoch, 0)
            driver.succeed(random.choice((again, Remove(one.session_id, one.epoch))))
        if random.random() < 0.2:
            driver.do(Txn((Acquire((THEME,), 2), Remove(10**9, None))))
        if random.random() < 0.05:
            driver.machine = load(everything(driver.machine))
        driver.advance(1)
        waiting = offered(list(driver.machine.sessions()), per_group, in_order)
        passed = {one: passed.get(one, set()) for one in waiting.items()}
        acquired = driver.succeed(Acquire((THEME,)))
        assert bool(acquired) == (bool(waiting) and len(held) < PLACES), "a place stays empty"
        for one in acquired:
            held.append(one)
            session = driver.machine.session(one.session_id)
            assert session is not None
            assert session.priority == min(waiting.values())
            del passed[session.group, session.priority]
            for (name, priority), others in passed.items():
                if priority == session.priority:
                    assert session.group not in others, f"{name} starves"
                    others.add(session.group)
