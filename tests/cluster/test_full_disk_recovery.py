"""A node continues by itself after its disk was full."""

import errno
from contextlib import closing
from pathlib import Path

import pytest

from ritornello_cluster import Node, checkpoints
from ritornello_cluster.storage.errors import DiskFullError
from ritornello_cluster.storage.state_file import StateFile
from ritornello_state import Item
from ritornello_state.operations import New, Remove
from tests.cluster.nodes import single_node
from tests.cluster.storage.state_files import checkpoint, created, opened
from tests.state.driver import Driver
from tests.support.waiting import until


@pytest.mark.live
async def test_a_checkpoint_without_changes_can_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "_FULL_RETRY_S", 0.05)
    async with Node(single_node(tmp_path)) as node:
        await node.submit(New(7, b"a", b"kept"))
        written = node.replica.checkpoints
        await until(lambda: written.index == node.machine.applied_index and not written.is_writing)

        def fail(self: StateFile, _: list[Item]) -> None:
            self._has_failed = True
            raise DiskFullError(self.path, "write", OSError(errno.ENOSPC, "No space left"))

        with monkeypatch.context() as patched:
            patched.setattr(StateFile, "put", fail)
            written.begin()  # as a node does when it stops
            await until(lambda: written.full_error is not None)
            await until(lambda: not written.is_writing)
        await node.submit(New(7, b"b", b"kept"))
        await until(lambda: written.full_error is None)


def test_the_room_of_removed_sessions_counts_after_a_restart(tmp_path: Path) -> None:
    driver = Driver()
    path = tmp_path / "state.db"
    with closing(created(path)) as file:
        made = [driver.do(New(1, b"%d" % key, data=bytes(1 << 16))) for key in range(8)]
        checkpoint(file, driver.machine)
        for one in made:
            driver.do(Remove(one.session_id, one.epoch))
        checkpoint(file, driver.machine)
        reusable_bytes = file.reusable_bytes
        assert reusable_bytes > 1 << 18
    with closing(opened(path)) as file:
        assert file.reusable_bytes == reusable_bytes
