"""A log of any released level is replayed as its release applied it."""

import pytest

from ritornello_state import StateMachine, load
from ritornello_state.levels import LEVEL, LOWEST_LEVEL
from tests.formats.recorded_logs import FOLDER, outcome, read
from tests.state.disk import whole
from tests.suite.tiers import slow_except

NAMES = sorted(path.name.partition(".")[0] for path in FOLDER.iterdir())


def test_each_released_level_has_a_log():
    # Level 4 has the rules of level 3.
    levels = set(range(LOWEST_LEVEL, LEVEL)) - {4}
    assert {f"level-{level}" for level in levels} <= set(NAMES)


@pytest.mark.parametrize("name", slow_except(NAMES, "rising"))
def test_each_entry_has_the_recorded_outcome_also_after_a_restart(name):
    for number, run in enumerate(read(name)):
        machine = StateMachine(level=LOWEST_LEVEL)
        for index, (entry, recorded) in enumerate(run, 1):
            applied = machine.apply(index, entry)
            assert outcome(machine, applied) == recorded, f"run {number}, entry {index}"
            if index % 40 == 0:
                machine = load(whole(machine))
