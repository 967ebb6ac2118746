"""At each level, a node that loads a checkpoint agrees with one that has applied the log.

A checkpoint does not store its level. The loader derives it from the layout and the members.
"""

from dataclasses import replace
from itertools import islice

import pytest

from ritornello_state import StateMachine, load
from ritornello_state.levels import LEVEL
from ritornello_state.members import is_members
from tests.profiles import SEED
from tests.state.disk import Disk, whole
from tests.state.driver import Driver, level_entry, replay, rich_batches
from tests.state.model_steps import random_batches
from tests.state.test_fuzz import VALID

LEVELS = range(1, LEVEL + 1)


def rise_to(level: int) -> list[bytes]:
    """Level 1 has no list of members."""
    return [level_entry(reached) for reached in range(2, level + 1)]


def check_agreement(original: StateMachine, loaded: StateMachine, batches: list[bytes]) -> None:
    assert (loaded.level, loaded.least_level) == (original.level, original.least_level)
    for index, batch in enumerate(batches, original.applied_index + 1):
        # After loading, a machine wakes each theme with ready sessions once more.
        expected = replace(original.apply(index, batch), awake=())
        assert replace(loaded.apply(index, batch), awake=()) == expected
        assert (loaded.digest(), loaded.size_bytes) == (original.digest(), original.size_bytes)


@pytest.mark.parametrize("level", LEVELS)
def test_a_loaded_node_agrees_with_one_that_has_applied_the_log(level: int) -> None:
    batches = [batch for batch in rich_batches() if not is_members(batch)]
    original = replay([*rise_to(level), *batches])
    assert original.level == level

    each_operation = Driver().batch(*VALID)
    check_agreement(original, load(whole(original)), [each_operation, level_entry(LEVEL)])


@pytest.fixture(scope="module")
def history() -> list[bytes]:
    return [batch for batch in islice(random_batches(SEED), 300) if not is_members(batch)]


@pytest.mark.slow
@pytest.mark.parametrize("level", LEVELS)
def test_a_loaded_node_agrees_throughout_a_random_history(level: int, history: list[bytes]) -> None:
    # The last rise comes between two checkpoints.
    rises = rise_to(level)
    original = replay(rises[:-1])
    batches = [*history[:59], *rises[-1:], *history[59:]]

    disk = Disk()
    for first in range(0, len(batches), 30):
        disk.write_capture(original.capture_changes())
        check_agreement(original, load(disk), batches[first : first + 30])
    assert original.level == level
