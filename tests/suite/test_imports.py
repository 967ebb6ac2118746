"""Tests take helpers from helper modules, so that a test file can be moved or deleted freely."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]

# Also in strings, because some tests write programs. Parsing all files would take seconds.
_IMPORT = re.compile(
    r"""
    (?:from|import)\ tests\.[\w.]*\btest_\w+
    | from\ tests[\w.]*\ import\ (?:\([^)]*?|[\w, ]*?)\btest_\w+
    """,
    re.VERBOSE,
)


def test_no_file_imports_a_test_file() -> None:
    paths = [path for path in TESTS.glob("**/*.py") if path != Path(__file__)]
    assert TESTS / "conftest.py" in paths
    found = {
        str(path.relative_to(TESTS)): imports
        for path in paths
        if (imports := _IMPORT.findall(path.read_text(encoding="utf-8")))
    }
    assert found == {}, "move what they import to a module whose name does not begin with test_"


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("from tests.cluster.test_node import running", True),
        ("import tests.cluster.test_node", True),
        ("from tests.cluster import nodes, test_node", True),
        ("from tests.cluster import (\n    nodes,\n    test_node,\n)", True),
        ("from tests.cluster.nodes import running\ndef test_it(): ...", False),
        ("from aiohttp.test_utils import TestClient", False),
    ],
    ids=["name", "module", "list", "lines", "helper", "library"],
)
def test_each_form_of_import_is_found(source: str, *, is_found: bool) -> None:
    assert bool(_IMPORT.search(source)) == is_found
