"""Work that Ticks have not finished outlasts a restart, a restore and a salvage."""

from functools import partial
from pathlib import Path

import pytest

from ritornello_state.operations import Acquire
from tests.formats.saved import restore_the_saved_backup, salvage_a_damaged_checkpoint, unpack
from tests.formats.write import BUNDLED, ORDERED, stored
from tests.state.driver import Driver, parked_messages

restore = partial(restore_the_saved_backup, version=116)


@pytest.mark.live
@pytest.mark.parametrize("move", [Path.rename, restore, salvage_a_damaged_checkpoint])
def test_bundled_messages_are_parked_and_a_reindexed_theme_delivers(move, tmp_path):
    unpack(Path(__file__).parent / "level-16", tmp_path / "old")
    move(tmp_path / "old", tmp_path / "new")
    machine = stored(tmp_path / "new")
    assert len(parked_messages(machine)) < BUNDLED

    driver = Driver(machine, term=machine.term)
    while machine.is_behind_time:
        driver.advance(1)
    bundled = [message.data for message in parked_messages(machine) if message.name == "bundled"]
    assert bundled == [b"%d" % number for number in range(BUNDLED)]
    assert len(driver.succeed(Acquire((ORDERED,), 10))) == 1
