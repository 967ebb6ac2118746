"""All packages have one version, which agrees with the changelog and the level."""

import re
from pathlib import Path

import pytest
from packaging.version import Version

from ritornello_state.levels import LEVEL

ROOT = Path(__file__).parents[2]
PLACES = {
    "sdk/pyproject.toml": r'^version = "(.*)"$',
    "sdk/typescript/package.json": r'^  "version": "(.*)",$',
    "helm/ritornello/Chart.yaml": r"^(?:version|appVersion): (.*)$",
    "helm/ritornello/README.md": r"/ritornello:(\S+)",
    "tests/kubernetes/README.md": r"/ritornello:(\S+)",
    "examples/kubernetes/Dockerfile": r"/ritornello:(\S+)",
}


def found(path: str, pattern: str) -> list[str]:
    return re.findall(pattern, (ROOT / path).read_text(encoding="utf-8"), re.MULTILINE)


(VERSION,) = found("pyproject.toml", r'^version = "(.*)"$')


@pytest.mark.parametrize("path", PLACES)
def test_each_package_has_the_version_of_the_server(path: str) -> None:
    assert set(found(path, PLACES[path])) == {VERSION}


def test_a_build_between_releases_has_its_own_version() -> None:
    first, second, *_ = found("CHANGELOG.md", r"^## \[(.*)\]")
    if first == "Unreleased":
        # pip, npm and Helm all accept this spelling.
        assert re.fullmatch(r"\d+\.\d+\.\d+-dev\.\d+", VERSION), "write one such as 0.10.0-dev.1"
        assert Version(VERSION) > Version(second)
    else:
        assert first == VERSION


def test_a_release_adds_at_most_one_level() -> None:
    rows = found("docs/compatibility.md", r"^\| (\d+\.\d+\.\d+) \| (\d+) \|")
    levels = {name: int(level) for name, level in rows}
    assert levels.pop(Version(VERSION).base_version, None) == LEVEL, "add its row to the table"
    assert LEVEL - max(levels.values(), default=LEVEL) in (0, 1)
