"""Hand-backs and overflows outlast a restore and a salvage."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ritornello_state.limits import DAY_MS, GIB
from ritornello_state.operations import Acquire, SetLimits
from tests.formats.saved import restore_the_saved_backup, salvage_a_damaged_checkpoint, unpack
from tests.formats.write import SUSPECTS, stored
from tests.state.driver import Driver

SAVED = Path(__file__).parent / "level-14"
# The backup has the data of `write.py`. Then results of this theme overflowed a state of 1 MiB.
OVERFLOWING = 14
restore = partial(restore_the_saved_backup, version=114)


def moved(move: Any, tmp_path: Path) -> Driver:
    unpack(SAVED, tmp_path / "old")
    move(tmp_path / "old", tmp_path / "new")
    machine = stored(tmp_path / "new")
    return Driver(machine, term=machine.term)


@pytest.mark.live
@pytest.mark.parametrize("move", [restore, salvage_a_damaged_checkpoint])
def test_a_handed_back_session_returns_to_its_place(move: Any, tmp_path: Path) -> None:
    driver = moved(move, tmp_path)
    driver.advance(DAY_MS)
    [acquired] = driver.succeed(Acquire((SUSPECTS,)))
    assert driver.machine.session(acquired.session_id).key == b"handed back"


@pytest.mark.live
def test_a_theme_still_overflows(tmp_path: Path) -> None:
    driver = moved(restore, tmp_path)
    assert driver.succeed(Acquire((OVERFLOWING,))) == ()
    driver.succeed(SetLimits((("state_bytes", GIB),)))
    assert driver.succeed(Acquire((OVERFLOWING,)))
