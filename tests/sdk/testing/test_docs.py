"""The examples of `testing.md` pass in a user's project."""

import re
from pathlib import Path

import pytest

from tests.sdk.testing.projects import run

pytestmark = pytest.mark.live


pytest_plugins = ["pytester"]

PAGE = Path(__file__).parents[3] / "docs" / "python" / "testing.md"
BLOCKS = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)


@pytest.mark.parametrize("arguments", [(), ("--ritornello-kill",)], ids=["", "killed"])
def test_the_examples_of_the_page_pass(
    pytester: pytest.Pytester, arguments: tuple[str, ...]
) -> None:
    for number, block in enumerate(BLOCKS):
        named = re.match(r"# (\w+)\.py\n", block)
        pytester.makepyfile(**{named[1] if named else f"test_{number}": block})
    tests = sum(block.count("def test_") for block in BLOCKS)
    assert tests > 8
    run(pytester, *arguments).assert_outcomes(passed=tests)
