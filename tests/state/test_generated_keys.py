"""The keys that parents generate for their children."""

import pytest

from ritornello_state.levels import LEVEL
from ritornello_state.operations import Finish, Link, New, OnConflict, Remove
from tests.state.driver import Driver

PARENT, CHILD = 1, 2
KEY = b"1-0123456789abcdef0123"


def expired(level: int, key: bytes, keep_ms: int) -> Driver:
    """An active parent, and a child whose `keep` is over."""
    driver = Driver(level=level)
    driver.results(New(7), New(8, key=key), Link(PARENT, (CHILD,)))
    driver.succeed(Finish(CHILD, driver.epoch(CHILD), keep_ms=keep_ms))
    driver.advance(1000)
    return driver


@pytest.mark.parametrize("keep_ms", [0, 500])
@pytest.mark.parametrize(
    ("level", "key", "stays"),
    [
        (LEVEL, KEY, True),
        (LEVEL, KEY + b"-17", True),
        (8, KEY, True),
        (7, KEY, False),
        (LEVEL, b"1-a", False),
        (LEVEL, b"3" + KEY, False),
    ],
)
def test_only_a_key_of_the_parent_stays(
    level: int, key: bytes, keep_ms: int, *, stays: bool
) -> None:
    driver = expired(level, key, keep_ms)
    again = driver.succeed(New(8, key=key, on_conflict=OnConflict.RETURN_EXISTING))
    assert (again.session_id == CHILD) == stays


def test_the_key_is_free_after_the_end_of_the_parent() -> None:
    driver = expired(LEVEL, KEY, 500)
    driver.succeed(Remove(PARENT, driver.epoch(PARENT)))
    driver.advance(1)
    assert driver.succeed(New(8, key=KEY)).created


def test_a_new_session_can_take_the_key() -> None:
    driver = expired(LEVEL, KEY, 500)
    assert driver.succeed(New(8, key=KEY, on_conflict=OnConflict.BRING_FORWARD)).created
    driver.succeed(Remove(PARENT, driver.epoch(PARENT)))
    driver.advance(1)
    assert not driver.succeed(New(8, key=KEY, on_conflict=OnConflict.RETURN_EXISTING)).created
