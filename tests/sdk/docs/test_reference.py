"""The reference has all public names, with their docstrings."""

import ast
import importlib
import inspect

import pytest

from docs.interface import MODULES, source, thing, things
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


def members_of(kind: type) -> set[str]:
    """What a class itself declares, or assigns to its instances in any method."""
    names = {*vars(kind), *inspect.get_annotations(kind)}
    if kind.__module__.startswith("ritornello"):
        for node in ast.walk(source(kind.__module__).defined[kind.__name__]):
            match node:
                case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                    names.add(node.attr)
    return {name for name in names if not name.startswith("_")}


@pytest.mark.slow
@pytest.mark.parametrize("module", MODULES)
def test_each_member_without_an_underscore_is_in_the_reference(module: str) -> None:
    missing = []
    for one in things(module):
        if "class " not in one.shown[0]:
            continue
        ours = set()
        foreign = set()
        for kind in getattr(importlib.import_module(module), one.name).__mro__:
            names = ours if kind.__module__.startswith("ritornello") else foreign
            names |= members_of(kind)
        shown = {member.name for member in one.members}
        missing += [f"{one.name}.{name}" for name in sorted(ours - foreign - shown)]
    assert missing == []


@pytest.mark.slow
def test_the_reference_has_inherited_members_and_no_internal_ones() -> None:
    session = {one.name: one for one in thing("ritornello", "Session").members}
    assert {"append", "remove", "lease_remaining", "bound"} <= session.keys()
    assert not {"_core_held", "_keep_up", "_catch_up"} & session.keys()
    client = {one.name: one for one in thing("ritornello", "Client").members}
    assert len(client["new"].shown) == 2  # overloads with and without `after`
    assert not {"_core", "_bridge"} & client.keys()
    error = {one.name: one.shown for one in thing("ritornello", "RitornelloError").members}
    assert error["outcome"] == ("outcome: Outcome",)


def test_defaults_are_shown_as_their_values() -> None:
    options = {one.name: one.shown for one in thing("ritornello", "Options").members}
    assert options["timeout_s"] == ("timeout_s: float = 30.0",)
