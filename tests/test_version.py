"""The server, the client, the chart and the changelog have the same version."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PLACES = {
    "pyproject.toml": r'^version = "(.*)"$',
    "sdk/pyproject.toml": r'^version = "(.*)"$',
    "sdk/typescript/package.json": r'^  "version": "(.*)",$',
    "helm/ritornello/Chart.yaml": r"^(?:version|appVersion): (.*)$",
    "helm/ritornello/README.md": r"/ritornello:(\S+)",
    "tests/kubernetes/README.md": r"/ritornello:(\S+)",
    "examples/kubernetes/Dockerfile": r"/ritornello:(\S+)",
}


def found(path: str, pattern: str) -> list[str]:
    return re.findall(pattern, (ROOT / path).read_text(encoding="utf-8"), re.MULTILINE)


@pytest.mark.parametrize("path", PLACES)
def test_the_version_is_that_of_the_newest_release_in_the_changelog(path: str) -> None:
    newest = found("CHANGELOG.md", r"^## \[(\d.*)\]")[0]
    versions = found(path, PLACES[path])
    assert versions, f"{path} has no version"
    for one in versions:
        assert one == newest, (
            f"{path} has version {one}, but the newest section of CHANGELOG.md is {newest}: "
            "write the higher version in both"
        )
