"""What an erasure needs outlasts a restore and a salvage: parked messages, and jobs' parents."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ritornello_state.limits import DAY_MS
from ritornello_state.operations import Erase
from ritornello_state.parents import parent_in
from tests.formats.saved import restore_the_saved_backup, salvage_a_damaged_checkpoint, unpack
from tests.formats.write import CHATS, stored
from tests.state.driver import Driver, parked_messages

restore = partial(restore_the_saved_backup, version=115)


@pytest.mark.live
@pytest.mark.parametrize("move", [restore, salvage_a_damaged_checkpoint])
def test_a_new_cluster_has_the_parked_messages(move: Any, tmp_path: Path) -> None:
    unpack(Path(__file__).parent / "level-15", tmp_path / "old")
    move(tmp_path / "old", tmp_path / "new")
    machine = stored(tmp_path / "new")
    [message] = parked_messages(machine)
    assert message[1:6] == (CHATS, b"ended", "customer", "skipped", b"data")

    Driver(machine, term=machine.term).succeed(Erase((message.session_id,), DAY_MS))
    assert not parked_messages(machine)


@pytest.mark.live
def test_a_new_cluster_has_the_parent_of_a_job(tmp_path: Path) -> None:
    unpack(Path(__file__).parent / "level-15-parents", tmp_path / "old")
    salvage_a_damaged_checkpoint(tmp_path / "old", tmp_path / "new")
    sessions = {session.key: session for session in stored(tmp_path / "new").sessions()}
    assert parent_in(sessions[b"job"].trace) == sessions[b"done"].session_id
