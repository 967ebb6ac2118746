"""Nodes of different releases must report the same events for a log entry."""

import pytest

from ritornello_state import EventKind
from ritornello_state import operations as op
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
