"""Tickets, which stand for a token for a limited time."""

from pathlib import Path

import pytest

from ritornello_api.security import Tokens, Unauthenticated, Use, new_token
from tests.api.security.files import entry, loaded, swap

NOW_S = 1_800_000_000


def test_a_ticket_stands_for_its_token_until_it_expires(tmp_path: Path) -> None:
    now_s = [float(NOW_S)]
    token, other, path = new_token(), "rit_" + "r" * 43, tmp_path / "tokens.toml"
    swap(path, entry(token, "one") + entry(other, "two"))
    # One node issues the tickets, and another accepts them.
    gives, takes = (Tokens(path, lambda: now_s[0]) for _ in range(2))
    for each in (token, other):
        ticket, end_ms = gives.ticket(each, Use.URL, 60_000)
        assert end_ms == NOW_S * 1000 + 60_000
        assert takes.token_in(ticket, Use.URL) == each
    now_s[0] += 60
    with pytest.raises(Unauthenticated):
        takes.token_in(ticket, Use.URL)


def test_a_ticket_expires_with_its_token(tmp_path: Path) -> None:
    token, path = new_token(), tmp_path / "tokens.toml"
    tokens = loaded(path, entry(token, "one", '["read"]', "expires = 2100-01-01T00:00:00Z"))
    ticket, end_ms = tokens.ticket(token, Use.COOKIE, 10**13)
    assert end_ms == 4_102_444_800_000
    assert tokens.token_in(ticket, Use.COOKIE) == token
    swap(path, entry(new_token()))
    tokens.files.check()
    with pytest.raises(Unauthenticated):
        tokens.token_in(ticket, Use.COOKIE)


def test_a_changed_ticket_is_refused(tmp_path: Path) -> None:
    token, path = new_token(), tmp_path / "tokens.toml"
    tokens = loaded(path, entry(token))
    ticket, _ = tokens.ticket(token, Use.URL, 60_000)
    later = ticket[:14] + ("A" if ticket[14] != "A" else "B") + ticket[15:]  # its expiry time
    sealed = ticket[:-1] + ("A" if ticket[-1] != "A" else "B")
    for wrong, use in ((ticket, Use.COOKIE), (later, Use.URL), (sealed, Use.URL)):
        with pytest.raises(Unauthenticated):
            tokens.identify(tokens.token_in(wrong, use))
    for nonsense in ("", "x", token, ticket + "=", "A" * 76):
        with pytest.raises(Unauthenticated):
            tokens.token_in(nonsense, Use.URL)
