"""Finds the parts of `ritornello-server` that tests use, by entry points instead of imports."""

import sys
import warnings
from functools import cache
from importlib.metadata import EntryPoints, entry_points
from typing import Any

GROUP = "ritornello.testing"


class ServerMissing(Exception):
    """The `ritornello-server` package is not installed, or this is Windows."""

    def __init__(self) -> None:
        problem = (
            "is not installed: "
            'run `pip install "ritornello-server @ git+URL"`, with the URL of the repository of '
            "Ritornello and the same Python"
        )
        if sys.platform == "win32":
            problem = "does not work on Windows: run this in WSL"
        super().__init__(f"this needs the package `ritornello-server`, which {problem}")


@cache  # each search reads a file of every installed package
def _entry_points(name: str) -> EntryPoints:
    return entry_points(group=GROUP, name=name)


def load(name: str) -> Any:  # noqa: ANN401 - the type is in another package
    """Load an entry point of the server. Raises `ServerMissing`."""
    if sys.platform == "win32":
        raise ServerMissing
    for entry_point in _entry_points(name):
        with warnings.catch_warnings():
            # Compiled modules notice the classes of freezegun.
            warnings.filterwarnings("ignore", r"datetime\.\w+ size changed", RuntimeWarning)
            return entry_point.load()
    raise ServerMissing
