"""Which tests run when. pyproject.toml explains the marks."""

import re
from collections.abc import Collection
from enum import StrEnum
from pathlib import Path

import pytest

_LONG_TIMEOUT_S = 3600
_ALL_LATER = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(live|needs|slow)\b", re.MULTILINE)


class Tier(StrEnum):
    QUICK = "quick"  # `make test`
    REST = "rest"  # `make test-all` adds these
    LONG = "long"  # `make test-release` adds these


def tier_of(marks: Collection[str]) -> Tier:
    if "long" in marks:
        return Tier.LONG
    if "slow" in marks or "needs" in marks:
        return Tier.REST
    if "live" in marks and "quick" not in marks:
        return Tier.REST
    return Tier.QUICK


def slow_except(cases: Collection[object], *quick: object) -> list[object]:
    """The values of one parameter, of which only a few stay in `make test`."""
    assert quick
    assert all(one in cases for one in quick), quick
    return [one if one in quick else pytest.param(one, marks=pytest.mark.slow) for one in cases]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        action="append",
        type=Tier,
        choices=[*Tier],
        help="run the tests of this tier; can be repeated (default: all but long)",
    )


def _chosen(config: pytest.Config) -> list[Tier]:
    return config.getoption("--tier") or [Tier.QUICK, Tier.REST]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the files without a quick test. Each process would need seconds to import them."""
    if _chosen(config) != [Tier.QUICK] or not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text(encoding="utf-8")
    if _ALL_LATER.search(source) and "mark.quick" not in source:
        return True
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("needs"):
        item.add_marker("live")
    if item.get_closest_marker("long") and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(_LONG_TIMEOUT_S))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected, deselected = [], []
    for item in items:
        tier = tier_of({mark.name for mark in item.iter_markers()})
        (selected if tier in _chosen(config) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
