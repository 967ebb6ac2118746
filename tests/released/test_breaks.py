"""A break without an upgrade step is reported."""

import pytest

from tests.released.breaks import example_problems, unexplained_removals, upgrade_steps
from tests.support.releases import VERSION

STEPS = upgrade_steps(f"""
## [Unreleased]
### Before you upgrade
- Replace `client.old()` with `client.new()`, and drop the argument wait.
### Added
- A `Worker` is faster.
## [{VERSION}] - 2030-01-31
### Before you upgrade
- Take a backup.
""")
LISTING = """ritornello.Client
    class Client
    def __init__(url: str) -> None
    async def get(
        id: str,
        wait: float = 0,
    ) -> View
    def old(where: str) -> int

ritornello.Worker
    class Worker
    slots: int  # read
"""


@pytest.mark.parametrize(
    ("results", "quote", "problem"),
    [
        ({"a": True}, None, None),
        ({"a": False}, "Replace `client.old()`", None),
        ({"a": False}, None, "a fails: fix the code, or list it with its upgrade step"),
        ({"a": True}, "Replace `client.old()`", "a is listed, but passes"),
        ({}, "Replace `client.old()`", "a is listed, but has not run"),
        ({"a": False}, "is faster", "a is listed, but the changelog lacks its upgrade step"),
        ({"a": False}, "Take a backup", "a is listed, but the changelog lacks its upgrade step"),
        ({"a": False}, "", "a is listed, but the changelog lacks its upgrade step"),
    ],
)
def test_an_exception_must_fail_and_quote_its_step(
    results: dict[str, bool], quote: str | None, problem: str | None
) -> None:
    exceptions = {} if quote is None else {"a": quote}
    assert [*example_problems(results, exceptions, STEPS)] == ([problem] if problem else [])


@pytest.mark.parametrize(
    ("removed", "reported"),
    [
        ("    def old(where: str) -> int\n", []),
        ("url: str", ["ritornello.Client.url"]),
        ("        wait: float = 0,\n", ["ritornello.Client.get.wait"]),
        ("    slots: int  # read\n", ["ritornello.Worker.slots"]),
        (LISTING[LISTING.index("\nritornello.Worker") :], ["ritornello.Worker"]),
    ],
    ids=["named", "constructor", "parameter", "field", "class"],
)
def test_a_removed_name_must_be_in_a_step(removed: str, reported: list[str]) -> None:
    assert unexplained_removals(LISTING, LISTING.replace(removed, ""), STEPS) == reported
