"""The permissions of a client."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_api.security import ANYBODY, Forbidden, Principal, Scope
from ritornello_api.security.principals import Themes
from ritornello_state.limits import THEME_MAX

READ, CALL, OPERATE, ADMIN = Scope.READ, Scope.CALL, Scope.OPERATE, Scope.ADMIN

RANGES = st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40)).map(sorted).map(tuple))


@pytest.mark.parametrize(
    ("scope", "allowed"),
    [
        (READ, {READ}),
        (CALL, {READ, CALL}),
        (OPERATE, {READ, CALL, OPERATE}),
        (ADMIN, {READ, CALL, OPERATE, ADMIN}),
    ],
)
def test_each_scope_includes_those_below(scope: Scope, allowed: set[Scope]) -> None:
    principal = Principal("one", scope)
    ordered = (READ, CALL, OPERATE, ADMIN)  # `enqueue` stands apart
    assert {one for one in ordered if principal.may(one)} == allowed
    for one in ordered:
        if one in allowed:
            principal.require(one)
        else:
            with pytest.raises(Forbidden) as caught:
                principal.require(one)
            assert caught.value.problem.status == 403
            assert caught.value.problem.code == caught.value.code == "forbidden"
            assert repr(one.name.lower()) in caught.value.problem.detail


def test_anybody_may_do_everything() -> None:
    assert ANYBODY.may(ADMIN)
    assert ANYBODY.may_theme(0)
    assert ANYBODY.may_theme(THEME_MAX)
    assert ANYBODY.may_all_themes
    ANYBODY.require_all_themes()


def test_a_client_limited_to_themes_gets_no_others_and_no_requests_for_all() -> None:
    principal = Principal("one", ADMIN, Themes.of([(1, 9), (20, 20)]))
    principal.require_themes(9)
    with pytest.raises(Forbidden, match="theme 10"):
        principal.require_themes(10)
    assert not principal.may_all_themes
    with pytest.raises(Forbidden, match="all themes"):
        principal.require_all_themes()


@given(RANGES)
def test_themes_are_the_union_of_their_ranges(ranges: list[tuple[int, int]]) -> None:
    themes = Themes.of(ranges)
    wanted = {theme for first, last in ranges for theme in range(first, last + 1)}
    assert {theme for theme in range(45) if theme in themes} == wanted
    assert THEME_MAX not in themes
    assert list(themes.edges) == sorted(set(themes.edges))


def test_invalid_ranges_of_themes_are_refused() -> None:
    assert THEME_MAX in Themes.of([(0, THEME_MAX)])
    for bad in [(-1, 1), (2, 1), (0, THEME_MAX + 1)]:
        with pytest.raises(ValueError, match="not a range"):
            Themes.of([bad])


def test_the_repr_of_a_principal_has_no_digest() -> None:
    assert "digest" not in repr(Principal("one", READ, digest=b"digest"))
