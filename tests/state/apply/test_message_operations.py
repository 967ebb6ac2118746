"""The rules for tracebacks. Nodes of different releases must apply a log entry alike."""

import pytest

from ritornello_state import EventKind
from ritornello_state import operations as op
from ritornello_state.errors import LimitExceeded
from ritornello_state.levels import LEVEL
from ritornello_state.records import ERROR
from tests.state.driver import Driver


@pytest.mark.parametrize(
    ("level", "name", "is_reported"),
    [(13, ERROR, True), (LEVEL, ERROR, False), (LEVEL, "stage", True)],
)
def test_a_traceback_is_an_event_below_level_14(level: int, name: str, is_reported: bool) -> None:
    driver = Driver(level=level)
    session_id = driver.new()
    applied = driver.apply(op.Publish(session_id, driver.epoch(session_id), name, b"{}"))
    kinds = [kind for kind, *_ in applied.raw_events]
    assert kinds == ([EventKind.PUBLISHED] if is_reported else [])


@pytest.mark.parametrize(
    ("level", "name", "has_room"), [(14, ERROR, False), (LEVEL, ERROR, True), (LEVEL, "log", False)]
)
def test_a_traceback_leaves_room_for_the_retry(level: int, name: str, has_room: bool) -> None:
    driver = Driver(level=level)
    driver.succeed(op.SetLimits((("session_bytes", 4000),)))
    session_id = driver.new()
    epoch = driver.epoch(session_id)
    driver.succeed(op.Publish(session_id, epoch, name, b"x" * 2000))
    (result,) = driver.apply(op.Append(session_id, epoch, b"x" * 3000)).results
    assert isinstance(result, int if has_room else LimitExceeded)
