"""Finds the files of `make release`."""

from pathlib import Path

from tests.release.parts import ROOT

FOLDER = ROOT / "dist" / "release"


def built(pattern: str) -> Path:
    found = list(FOLDER.glob(pattern))
    assert len(found) == 1, f"{FOLDER} has {len(found)} files like {pattern}: run `make release`"
    return found[0]
