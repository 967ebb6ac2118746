"""Helpers for tests of the order in which a theme delivers its sessions."""

from ritornello_state import Acquired
from ritornello_state import operations as op
from tests.state.driver import Driver

THEME = 7
POLICIES = {
    "plain": (),
    "in_order": (("in_order", 1),),
    "one of a group": (("max_active_per_group", 1),),
    "two of a group": (("max_active_per_group", 2),),
    "take_turns": (("take_turns", 1),),
    "take_turns in_order": (("take_turns", 1), ("in_order", 1)),
}


def acquire(driver: Driver) -> Acquired:
    acquired: Acquired = driver.succeed(op.Acquire((THEME,), 1, b"worker"))[0]
    return acquired


def drain(driver: Driver) -> list[int]:
    """Handle all sessions one by one, and return their order."""
    order = []
    while driver.machine.session_count:
        session_id, epoch, _ = acquire(driver)
        driver.succeed(op.Remove(session_id, epoch))
        order.append(session_id)
    return order
