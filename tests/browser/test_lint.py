"""The console's JavaScript passes its linter, and fits the types of the HTTP answers."""

import sys
from pathlib import Path

import pytest

from tests.clients.tools import run

pytestmark = pytest.mark.needs("npm")

ROOT = Path(__file__).parents[2]
API = ROOT / "api"


def test_the_linter_finds_nothing() -> None:
    run(API / "node_modules/.bin/biome", "lint", "--error-on-warnings", cwd=API)


def test_the_types_fit() -> None:
    types = run(sys.executable, "-m", "tests.browser.console_types", cwd=ROOT)
    (API / "answers.d.ts").write_text(types, encoding="utf-8")
    run(API / "node_modules/.bin/tsc", cwd=API)
