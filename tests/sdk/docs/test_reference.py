"""The reference has all public names, with their docstrings."""

import pytest

from docs.interface import MODULES, thing, things
from docs.reference import with_grouped_options
from tests.sdk.docs.pages import PAGES

PAGE = (PAGES / "reference.md").read_text(encoding="utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("module", [one for one in MODULES if one != "ritornello.sync"])
def test_the_reference_has_all_public_names_and_docstrings(module: str) -> None:
    main = list(things("ritornello"))
    for one in things(module):
        assert f"### {'ritornello' if one in main else module}.{one.name}\n" in PAGE
        assert all(shown in PAGE for shown in one.shown)
        assert one.doc in PAGE
        for member in one.members:
            assert all(with_grouped_options(shown) in PAGE for shown in member.shown)


@pytest.mark.slow
def test_the_reference_has_inherited_members_and_no_internal_ones() -> None:
    session = {one.name: one for one in thing("ritornello", "Session").members}
    assert {"append", "remove", "lease_remaining", "bound"} <= session.keys()
    assert not {"core_held", "keep_up", "catch_up"} & session.keys()
    client = {one.name: one for one in thing("ritornello", "Client").members}
    assert len(client["new"].shown) == 2  # overloads with and without `after`
    assert not {"core", "bridge"} & client.keys()
    error = {one.name: one.shown for one in thing("ritornello", "RitornelloError").members}
    assert error["outcome"] == ("outcome: Outcome",)


def test_defaults_are_shown_as_their_values() -> None:
    options = {one.name: one.shown for one in thing("ritornello", "Options").members}
    assert options["timeout_s"] == ("timeout_s: float = 30.0",)
