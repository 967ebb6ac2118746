"""Authentication of requests with real token files."""

import hashlib
from pathlib import Path

import pytest

from ritornello_api.security import (
    ANYBODY,
    Authenticator,
    NoTokens,
    Principal,
    Scope,
    Tokens,
    Unauthenticated,
    hash_token,
    new_token,
)
from ritornello_api.security.errors import FileError
from tests.api.security.files import entry, loaded, swap


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "tokens.toml"


def refused(tokens: Authenticator, token: str | None) -> Unauthenticated:
    with pytest.raises(Unauthenticated) as caught:
        tokens.identify(token)
    problem = caught.value.problem
    assert (problem.status, problem.code, problem.retryable) == (401, "unauthenticated", False)
    return caught.value


def test_tokens_are_long_random_and_of_one_form() -> None:
    tokens = {new_token() for _ in range(100)}
    assert len(tokens) == 100
    assert {(token[:4], len(token)) for token in tokens} == {("rit_", 47)}
    assert len("".join(tokens)) == len("".join(tokens).encode())


def test_a_hash_is_that_of_sha256sum() -> None:
    digits = "8c4467f5197eb4c14b6187690accccab9d8a7089402db5fc26a9f1572a33f9d1"
    assert hash_token("rit_" + "A" * 43) == f"sha256:{digits}"


@pytest.mark.parametrize("password", ["", "secret", "rit_" + "A" * 42, "rit_" + "A" * 42 + "é"])
def test_text_that_is_no_token_is_not_hashed_and_not_shown(password: str) -> None:
    with pytest.raises(ValueError, match="not a token") as caught:
        hash_token(password)
    assert not password or password not in str(caught.value)


def test_a_token_identifies_its_client(path: Path) -> None:
    first, second = new_token(), new_token()
    tokens = loaded(
        path, entry(first, "one", '["read", "admin"]') + entry(second, "two", '["read"]')
    )
    one = tokens.identify(first)
    assert (one.name, one.scope, one.may_all_themes) == ("one", Scope.ADMIN, True)
    assert tokens.identify(second).name == "two"


def test_a_token_may_be_limited_to_themes(path: Path) -> None:
    token = new_token()
    swap(path, entry(token, "one", '["operate"]', 'themes = ["1-99", 200, "300"]'))
    principal = Tokens(path).identify(token)
    assert [theme for theme in range(400) if principal.may_theme(theme)] == [
        *range(1, 100),
        200,
        300,
    ]


def test_an_unknown_client_is_told_what_to_send(path: Path) -> None:
    token = new_token()
    tokens = loaded(path, entry(token))
    error = refused(tokens, None)
    assert "Authorization: Bearer" in error.problem.detail
    assert error.headers["WWW-Authenticate"] == 'Bearer realm="ritornello"'
    for wrong in (
        new_token(),
        "",
        token[:-1],
        token + "A",
        token.upper(),
        "é",
        "\udc80",
        "x" * 9999,
    ):
        error = refused(tokens, wrong)
        assert error.problem.detail.startswith("the token is unknown")
        assert (
            error.headers["WWW-Authenticate"] == 'Bearer realm="ritornello", error="invalid_token"'
        )


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("rit_" + "A" * 44, "has 44 characters after 'rit_'"),
        ("rit_" + "A" * 40, "has 40 characters after 'rit_'"),
        ("A" * 43 + "=", "does not begin with 'rit_'"),
        ("rit_" + "A" * 42 + "+", "has a character that is not allowed"),
    ],
)
def test_a_wrong_format_is_named_whether_or_not_the_hash_matches(
    path: Path, text: str, cause: str
) -> None:
    token = new_token()
    its_hash = f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"
    listed = loaded(path, entry(token).replace(hash_token(token), its_hash))
    detail = refused(listed, text).problem.detail

    assert f"{cause}: a token is 'rit_' and 43 letters" in detail
    assert "AAA" not in detail
    assert refused(listed, token).problem.detail == "the token is unknown"
    assert refused(loaded(path, entry(token)), text).problem.detail == detail


def test_a_password_is_no_token_even_if_its_hash_is_in_the_file(path: Path) -> None:
    token = new_token()
    digits = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b"  # of "secret"
    swap(path, entry(token).replace(hash_token(token), f"sha256:{digits}"))
    refused(Tokens(path), "secret")


def test_a_token_expires_at_the_time_in_its_file(path: Path) -> None:
    token, now_s = new_token(), [0.0]
    swap(path, entry(token, "one", '["read"]', "expires = 2027-01-01T01:00:00+01:00"))
    tokens = Tokens(path, clock=lambda: now_s[0])
    end_s = 1_798_761_600.0  # 2027-01-01T00:00:00Z
    now_s[0] = end_s - 1
    principal = tokens.identify(token)
    assert principal.expires_s == end_s
    now_s[0] = end_s
    assert refused(tokens, token).problem.detail == "the token has expired"
    with pytest.raises(Unauthenticated, match="expired"):
        tokens.renew(principal)


def test_a_changed_file_is_used_after_a_check(path: Path) -> None:
    old, kept, new = new_token(), new_token(), new_token()
    tokens = loaded(path, entry(old, "old") + entry(kept, "kept", '["admin"]'))
    gone, stays = tokens.identify(old), tokens.identify(kept)
    assert not tokens.files.check()
    swap(path, entry(kept, "kept", '["read"]') + entry(new, "new"))
    assert tokens.files.check()
    refused(tokens, old)
    assert tokens.identify(new).name == "new"
    # Open connections call `renew` for clients that authenticated before the file changed.
    assert stays.may(Scope.ADMIN)
    assert not tokens.renew(stays).may(Scope.ADMIN)
    with pytest.raises(Unauthenticated, match="unknown"):
        tokens.renew(gone)
    with pytest.raises(Unauthenticated, match="unknown"):
        tokens.renew(ANYBODY)


@pytest.mark.parametrize("broken", ["", "[[tokens]]\nname = ", "tokens = []", "\0", None])
def test_a_broken_file_leaves_the_old_tokens(
    path: Path, broken: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    token = new_token()
    tokens = loaded(path, entry(token))
    if broken is None:
        path.unlink()
    else:
        swap(path, broken)
    for _ in range(3):
        assert not tokens.files.check()
    assert tokens.identify(token).name == "worker"
    assert caplog.text.count("the previous ones stay") == 1
    assert caplog.text.count("ERROR") == 1
    assert (tokens.files.reloads, tokens.files.reload_failures) == (0, 1)
    assert str(path) in tokens.files.problem
    with pytest.raises(FileError):
        Tokens(path)


def test_without_tokens_every_client_may_do_everything() -> None:
    authenticator: Authenticator = NoTokens()
    assert authenticator.identify(None) is ANYBODY
    assert authenticator.identify("x") is ANYBODY
    assert authenticator.renew(Principal("x", Scope.READ)) is ANYBODY


def test_logs_and_errors_contain_no_tokens(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    token, other = new_token(), new_token()
    tokens = loaded(path, entry(token))
    principal = tokens.identify(token)
    error = refused(tokens, other)
    swap(path, entry(token).replace(hash_token(token), token))
    tokens.files.check()
    swap(path, entry(other))
    tokens.files.check()
    for text in (caplog.text, str(error), repr(error.problem), repr(principal)):
        for secret in (token, other):
            assert secret not in text
            assert hash_token(secret).removeprefix("sha256:") not in text
    assert "sha256sum" in caplog.text


def test_many_tokens_do_not_slow_authentication(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    several = [new_token() for _ in range(100)]
    tokens = loaded(
        path, "".join(entry(token, f"n{number}") for number, token in enumerate(several))
    )
    compared: list[bytes] = []

    def compare(one: bytes, other: bytes) -> bool:
        compared.append(one)
        return one == other

    monkeypatch.setattr("hmac.compare_digest", compare)
    assert tokens.identify(several[50]).name == "n50"
    assert len(compared) == 1
