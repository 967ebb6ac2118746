"""The part `compiled` of `make test-release` tests the compiled modules, not their sources."""

from importlib import import_module
from pathlib import Path

import pytest

from compiled.check import MODULES
from ritornello_api.process.release import description
from tests.state.processes import APPLY, READ, ROOT, run

pytestmark = pytest.mark.live

INTERPRETED = "from ritornello_state import tables; assert tables.__file__.endswith('.py')"


@pytest.mark.parametrize("name", MODULES.read_text().split())
def test_the_module_is_compiled(name: str) -> None:
    assert Path(import_module(name).__file__).suffix == ".so"


def test_the_version_says_so() -> None:
    assert description().endswith("\ncompiled: yes")


def test_the_sources_give_the_same_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that nodes with and without compiled modules can work in one cluster."""
    compiled = run(READ + APPLY)
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "state"))
    assert run(READ + INTERPRETED + APPLY) == compiled
