import contextlib
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from ritornello_cluster.storage.errors import StorageError
from tests.cluster.storage.journal_rig import JournalRig


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[JournalRig]:
    rig = JournalRig(tmp_path)
    yield rig
    rig.gate.open()
    rig.gate.fault = None
    with contextlib.suppress(StorageError):  # tests of failures check the error themselves
        await rig.journal.close()
    rig.directory.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("journal")]
