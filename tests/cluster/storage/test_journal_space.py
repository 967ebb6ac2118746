"""A journal that had no space for a segment continues by itself."""

import errno

import pytest

from ritornello_cluster.storage import journal
from ritornello_cluster.storage.records import Base, Commit
from tests.cluster.storage.journal_rig import JournalRig
from tests.support.waiting import until

pytestmark = pytest.mark.live


FULL = OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture(autouse=True)
def _retry_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "FULL_RETRY_S", 0.01)
    monkeypatch.setattr(journal, "UPKEEP_RETRY_S", 0.3)


async def fill(rig: JournalRig) -> None:
    """Write until the spare segment is in use, and no other can be created."""
    await until(lambda: not rig.files.wants_reclaim)
    rig.gate.create_fault = FULL
    await rig.write_into_the_spare_segment()
    await until(lambda: rig.journal.upkeep_error is not None)


async def test_a_spare_segment_is_created_later_although_nothing_is_written(
    rig: JournalRig,
) -> None:
    await fill(rig)
    rig.gate.create_fault = None
    await until(lambda: rig.journal.upkeep_error is None)


async def test_waiting_writes_use_a_segment_that_a_checkpoint_has_freed(rig: JournalRig) -> None:
    await fill(rig)
    rig.journal.write([Commit(6), Base(6, 1)], rig.answers.then(6))  # frees the first segment
    await rig.journal.flush()
    for number in range(7, 11):
        rig.write(number, size_bytes=15_000)
    await rig.answers.wait(11)
    assert {error for _, error in rig.answers.got} == {None}
