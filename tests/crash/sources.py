"""The source of the last release, for processes that run it."""

import os
from pathlib import Path

from tests.support.archives import unpack_commit
from tests.support.releases import RELEASE

_PRODUCT = ("api", "cluster", "sdk", "state")


def unpack_release(root: Path) -> Path:
    """Put the source into an empty directory, and return that."""
    unpack_commit(RELEASE, root, *_PRODUCT, "tests")
    return root


def python_path(root: Path) -> str:
    """The `PYTHONPATH` with which a process imports the unpacked source."""
    return os.pathsep.join(str(root / folder) for folder in _PRODUCT)
