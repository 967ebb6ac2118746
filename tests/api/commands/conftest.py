"""Fixtures for the tests of the commands."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.api.commands.disks import grow


@pytest.fixture
def usual_umask() -> Iterator[None]:
    """The umask of most machines: other users can read new files, unless the file mode is set."""
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.fixture
async def old(tmp_path: Path) -> Path:
    """The intact disk of a single node that was stopped cleanly."""
    await grow(tmp_path / "old")
    return tmp_path / "old"
