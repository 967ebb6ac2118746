"""Tries each operation by each caller in each phase, and compares the moves with `TRANSITIONS`."""

from functools import cache

import pytest

from ritornello_state import TRANSITIONS, Act, Actor, Cause, Failure, OnConflict, Operation, Phase
from ritornello_state.errors import ImpossibleMoveError, LeaseLost, SessionNotFound
from ritornello_state.operations import (
    OPERATIONS,
    Acquire,
    AcquireSession,
    Append,
    Await,
    Cancel,
    Claim,
    Finish,
    Link,
    NameTheme,
    New,
    Park,
    Publish,
    Remove,
    Replace,
    ResetFailures,
    Send,
    SetPolicy,
    SetPriority,
    Store,
    Tick,
    Touch,
    Unpark,
    field_names,
)
from ritornello_state.records import CANCEL
from ritornello_state.transitions import RULES
from tests.state.driver import Driver, contents

THEME, KEY = 7, b"key"
DELAY_MS = 60_000  # of sessions that are stored but not due
LEASE_MS = 30_000
NOTHING, STORED, READY, ACTIVE, PARKED, DONE, WAITING = Phase
OPERATOR, PRODUCER, CLUSTER = Actor

# How the holder of an active session moves it to another phase.
LEAVE: dict[Phase, Operation] = {
    NOTHING: Remove(1, 1),
    STORED: Store(1, 1, DELAY_MS),
    READY: Store(1, 1, 0),
    PARKED: Park(1, 1),
    DONE: Finish(1, 1, b"result", DELAY_MS),
    WAITING: Await(1, 1, 0, DELAY_MS),
}

# Operations that prepare an attempt.
LAST_ATTEMPT = SetPolicy(THEME, (("max_attempts", 1),))
PARKED_EXPIRE = SetPolicy(THEME, (("keep_parked_ms", 1),))
LEASE_ENDS = Tick(LEASE_MS)
BECOMES_RUN = NameTheme(THEME, "ship"), Replace(1, None, b'{"function":"ship"}')


def session_in(phase: Phase) -> Driver:
    """A machine whose session 1 is in this phase. Its only epoch is 1."""
    driver = Driver()
    driver.new(THEME, key=KEY)
    if phase is not ACTIVE:
        driver.succeed(LEAVE[phase])
    return driver


def with_epoch(epoch: int | None) -> dict[Act, tuple[tuple[Operation, ...], ...]]:
    """Attempts of each operation that has an epoch. The last operation of each is the attempt."""
    cancel = () if epoch is None else (Cancel(1),)
    return {
        Act.APPEND: ((Append(1, epoch, b"more"),),),
        Act.REPLACE: ((Replace(1, epoch, b"other"),),),
        Act.REMOVE: ((Remove(1, epoch),),),
        Act.STORE: (
            (Store(1, epoch, DELAY_MS),),
            (Store(1, epoch, 0),),
            (*cancel, Store(1, epoch, 0)),
            (LAST_ATTEMPT, Store(1, epoch, cause=Cause.FAILED)),
        ),
        Act.TOUCH: ((Touch(1, epoch),),),
        Act.PUBLISH: ((Publish(1, epoch, "name"),),),
        Act.RESET_FAILURES: ((ResetFailures(1, epoch),),),
        Act.CLAIM: ((Claim(1, epoch, b"consumer"),),),
        Act.PARK: ((Park(1, epoch),), (*cancel, Park(1, epoch))),
        Act.FINISH: ((Finish(1, epoch, b"", DELAY_MS),), (Finish(1, epoch),)),
        Act.AWAIT: (
            (Await(1, epoch, 0, DELAY_MS),),
            (Await(1, epoch, 0, 0),),
            (*cancel, Await(1, epoch, 0)),
        ),
    }


ATTEMPTS: dict[Actor, dict[Act, tuple[tuple[Operation, ...], ...]]] = {
    OPERATOR: with_epoch(1),
    PRODUCER: {
        **with_epoch(None),
        Act.NEW: tuple(
            (New(THEME, KEY, b"data", repeat_after_ms=delay_ms, on_conflict=choice),)
            for delay_ms in (None, 0, DELAY_MS)
            for choice in OnConflict
        ),
        Act.ACQUIRE: ((Acquire((THEME,)),),),
        Act.ACQUIRE_SESSION: ((AcquireSession(1),),),
        Act.UNPARK: ((Unpark(1),),),
        Act.SEND: ((Send(1, "name"),), (*BECOMES_RUN, Send(1, CANCEL))),
        Act.LINK: ((Link(1, (1,)),),),
        Act.CANCEL: ((Cancel(1),), (Cancel(1, force=1),)),
        Act.SET_PRIORITY: ((SetPriority(1, 0),),),
    },
    CLUSTER: {
        Act.TICK: ((Tick(DELAY_MS),), (PARKED_EXPIRE, Tick(DELAY_MS))),
        Act.REAP: (
            (LEASE_ENDS, Store(1, 1, DELAY_MS, Cause.STALE)),
            (LEASE_ENDS, Store(1, 1, 0, Cause.STALE)),
            (Cancel(1), LEASE_ENDS, Store(1, 1, 0, Cause.STALE)),
            (LAST_ATTEMPT, LEASE_ENDS, Store(1, 1, cause=Cause.STALE)),
        ),
    },
}


def reached(phase: Phase, attempt: tuple[Operation, ...]) -> Phase | None:
    """The phase after an attempt, or None if it was refused. A refusal must change nothing."""
    driver = session_in(phase)
    *before, operation = attempt
    driver.results(*before)
    held = contents(driver.machine)
    if isinstance(driver.do(operation), Failure):
        assert contents(driver.machine) == held
        return None
    session = driver.machine.session(2 if phase is NOTHING else 1)
    return NOTHING if session is None else session.phase


@cache
def moves() -> set[tuple[Phase, Act, Actor, Phase]]:
    """All moves that the attempts cause."""
    found = {
        (phase, act, actor, target)
        for phase in Phase
        for actor, acts in ATTEMPTS.items()
        for act, attempts in acts.items()
        for target in (reached(phase, attempt) for attempt in attempts)
        if target is not None
    }
    # An Acquire without a ready session and a Tick without a due one succeed, but move nothing.
    general = (Act.ACQUIRE, Act.TICK)
    found = {move for move in found if move[1] not in general or move[0] is not move[3]}
    linked = reached(DONE, (New(THEME), Link(2, (1,)), Tick(DELAY_MS)))
    assert linked is not None
    return found | {(DONE, Act.TICK, CLUSTER, linked)}


@pytest.mark.slow
@pytest.mark.parametrize("act", Act)
def test_the_table_has_exactly_the_moves_that_are_possible(act: Act) -> None:
    assert {one for one in moves() if one[1] is act} == {
        one[:4] for one in TRANSITIONS if one.act is act
    }


@pytest.mark.parametrize("phase", Phase)
def test_only_the_current_epoch_is_accepted(phase: Phase) -> None:
    for epoch in (0, 2):
        for attempts in with_epoch(epoch).values():
            failure = session_in(phase).do(attempts[0][-1])
            assert failure == (SessionNotFound() if phase is NOTHING else LeaseLost(1, epoch, 1))


# The table itself


def test_operations_with_an_epoch_need_an_active_session() -> None:
    """The machine relies on this rule, because it compares epochs only for active sessions."""
    assert {row.source for row in TRANSITIONS if row.actor is OPERATOR} == {ACTIVE}
    assert {row.source for row in TRANSITIONS if row.act is Act.REAP} == {ACTIVE}


def test_every_operation_with_an_epoch_has_a_row() -> None:
    """The exceptions use the rows of Remove, Replace and Store."""
    named = {one.__name__ for one in OPERATIONS if "epoch" in field_names(one)}
    named -= {"Abandon", "SetValues", "Saving", "ParkMessage"}
    assert {row.act.value for row in TRANSITIONS if row.actor is OPERATOR} == named


def test_rows_for_the_same_operation_have_different_conditions() -> None:
    conditions = [(row.source, row.act, row.actor, row.when) for row in TRANSITIONS]
    assert len(set(conditions)) == len(conditions)


@pytest.mark.parametrize("act", Act)
def test_a_rule_allows_exactly_the_rows(act: Act) -> None:
    allowed = {(row.source, row.target) for row in TRANSITIONS if row.act is act}
    # A due session stays stored until a Tick reaches it.
    allowed |= {(source, STORED) for source, target in allowed if target is READY}
    for source in Phase:
        for target in Phase:
            if (source, target) in allowed:
                RULES[act].check(source, target)
            else:
                with pytest.raises(ImpossibleMoveError, match=act.value):
                    RULES[act].check(source, target)


def test_a_session_can_end_from_every_phase() -> None:
    ending = {NOTHING}
    while more := {row.source for row in TRANSITIONS if row.target in ending} - ending:
        ending |= more
    assert ending == set(Phase)
