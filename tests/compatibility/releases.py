"""The releases whose tests must still pass, and the tests that need not."""

import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]

# Commits, oldest first. Add one with each release.
RELEASES = (
    "d4861e5",  # 0.6.0, level 5
    "db40ddb",  # level 7
    "2182d9a",  # 0.7.0, level 10
    "6336c95",  # 0.8.0, level 11
    "3c37055",  # 0.9.0, level 12
    "a3b1db9",  # 0.10.0, level 13
    "00a1e34",  # 0.11.0, level 14
)


def exceptions() -> dict[str, list[dict[str, Any]]]:
    return tomllib.loads((Path(__file__).parent / "exceptions.toml").read_text(encoding="utf-8"))


def listed(release: str, key: str) -> set[str]:
    """The tests of a release that the exceptions name under a key."""
    entries = [entry for kind in exceptions().values() for entry in kind]
    tests = [test.partition(" ") for entry in entries for test in entry.get(key, ())]
    return {test for commit, _, test in tests if commit == release}
