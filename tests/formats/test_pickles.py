"""Pickles of earlier releases load, although their classes have moved. `pickles.py` wrote them."""

import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from tests.formats import pickles


@pytest.mark.parametrize("release", ["0.9.0", "0.10.0"])
def test_public_classes_and_their_values_load(release: str) -> None:
    path = Path(__file__).with_name(f"client-{release}.pickle")
    classes, values = pickle.loads(path.read_bytes())  # noqa: S301 - our own file
    assert classes.items() <= pickles.classes().items()
    assert list(map(repr, values)) == list(map(repr, pickles.values()))


@pytest.mark.live
@pytest.mark.parametrize(
    "name", ["functions.world.large\nCleaned", "held\nNotAVerdict", "functions\nApp"]
)
def test_a_program_need_not_import_the_client_first(name: str) -> None:
    pickled = f"critornello.{name}\n.".encode()
    program = f"import pickle; pickle.loads({pickled})"
    subprocess.run([sys.executable, "-c", program], check=True)  # noqa: S603 - our own text
