"""Valid and invalid files of tokens, and their errors."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_api.security import hash_token, new_token
from ritornello_api.security.errors import FileError
from ritornello_api.security.principals import Principal
from ritornello_api.security.tokens_file import TOKENS_MAX, parse_file
from tests.api.security.files import entry

TOKEN = "rit_" + "x" * 43  # constant, because test names contain the token
GOOD = entry(TOKEN, "good")


def parse(content: str | bytes) -> list[Principal]:
    raw = content.encode() if isinstance(content, str) else content
    return list(parse_file("tokens.toml", raw).tokens.values())


def problems(content: str | bytes) -> tuple[str, ...]:
    with pytest.raises(FileError) as caught:
        parse(content)
    assert str(caught.value).startswith("tokens.toml cannot be used: ")
    assert TOKEN not in str(caught.value)
    return caught.value.problems


def with_line(line: str) -> str:
    """A valid entry, in which this line replaces the line with the same name."""
    name = line.partition(" ")[0]
    return (
        "".join(f"{one}\n" for one in GOOD.splitlines() if one.partition(" ")[0] != name)
        + f"{line}\n"
    )


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("name = 7", "needs a name of 1 to 128"),
        ('name = ""', "needs a name of 1 to 128"),
        (f'name = "{"x" * 129}"', "needs a name of 1 to 128"),
        ('name = "a\\nb"', "needs a name of 1 to 128"),
        (f'name = "{TOKEN}"', "has a token in its name"),
        (f'hash = "{TOKEN}"', "has a token instead of its hash; write hash = "),
        ('hash = "sha256:abc"', "needs a hash; write hash = "),
        ('hash = "md5:d41d8cd98f00b204e9800998ecf8427e"', "needs a hash; write hash = "),
        (f'token = "{TOKEN}"', "is in plain text; write only its hash"),
        (
            "scopes = []",
            'needs scopes, such as ["operate"], from enqueue, read, call, operate, admin, not []',
        ),
        ('scopes = "read"', "needs scopes"),
        ('scopes = ["read", "root"]', "not ['read', 'root']"),
        ("scopes = [1]", "needs scopes"),
        (f'scopes = ["{TOKEN}"]', "not (not shown)"),
        ("themes = []", "omit it for all"),
        ("themes = 7", "omit it for all"),
        ('themes = ["9-1"]', "has the theme '9-1'; write \"ship\""),
        ("themes = [4294967296]", "a number up to 4294967295, or a name"),
        ("themes = [-1]", "has the theme -1"),
        ("themes = [true]", "has the theme True"),
        ("themes = [1.5]", "has the theme 1.5"),
        ('themes = ["*"]', "has the theme '*'"),
        ("expires = 07:32:00", "not a date; write a date such as 2030-01-31 or"),
        ('expires = "90d"', "has expires = '90d', which is not a date; write a date such as"),
        ("expire = 2027-01-01T00:00:00Z", "did you mean 'expires'?"),
        ("owner = 1", "has the unknown field 'owner'; there are name, hash"),
    ],
)
def test_an_invalid_line_has_an_error_that_explains_it(line: str, says: str) -> None:
    (problem,) = problems(with_line(line))
    assert problem.startswith("token 1 ")
    assert says in problem


def test_missing_fields_are_errors() -> None:
    (first, second, third) = problems("[[tokens]]\n")
    assert ("name" in first, "hash" in second, "scopes" in third) == (True, True, True)


def test_all_errors_are_shown_at_once_up_to_a_limit() -> None:
    bad = with_line("scopes = []")
    assert [problem[:8] for problem in problems(GOOD + bad + bad)] == ["token 2 ", "token 3 "]
    several = problems(bad * 25)
    assert len(several) == 11
    assert several[-1] == "and 15 more problems"


def test_names_and_hashes_must_be_unique() -> None:
    (problem,) = problems(GOOD + entry(new_token(), "good"))
    assert "the same name as another, 'good'" in problem
    (problem,) = problems(GOOD + entry(TOKEN, "other"))
    assert "has the same hash as 'good'" in problem


@pytest.mark.parametrize(
    "content",
    [
        "",
        "# nothing",
        "tokens = 7",
        "tokens = []",
        "tokens = [7]",
        "[tokens]",
        "other = 1\n" + GOOD,
        GOOD + "[more]",
        "[[tokens]",
        b"\xff\xfe",
        "a = " + "[" * 5000,
        "a = " + "9" * 5000,
        "\x00",
    ],
)
def test_other_content_is_refused(content: str | bytes) -> None:
    assert problems(content)


def test_an_upper_case_hash_is_a_hash() -> None:
    digits = hash_token(TOKEN).removeprefix("sha256:")
    assert parse(GOOD) == parse(GOOD.replace(digits, digits.upper()))


@pytest.mark.slow
def test_the_number_of_tokens_is_limited() -> None:
    line = '{{name = "{0}", hash = "sha256:{0:064x}", scopes = ["read"]}},'
    most = "tokens = [" + "".join(line.format(number) for number in range(TOKENS_MAX)) + "]"
    assert len(parse(most)) == TOKENS_MAX
    (problem,) = problems(most[:-1] + line.format(TOKENS_MAX) + "]")
    assert problem == "it has 10001 tokens; write 1 to 10000"


@given(st.one_of(st.binary(max_size=200), st.text(max_size=200).map(str.encode)))
def test_any_bytes_are_tokens_or_refused(content: bytes) -> None:
    with contextlib.suppress(FileError):
        parse(content)


SCALARS = st.sampled_from(
    ["1", "-1", "true", '""', '"read"', "[]", "[[]]", "{}", "1.5", "nan", "07:32:00", '["1-2"]']
)


@given(st.dictionaries(st.sampled_from(["name", "hash", "scopes", "themes", "expires"]), SCALARS))
def test_any_values_are_refused_without_a_crash(fields: dict[str, str]) -> None:
    lines = "".join(f"{name} = {value}\n" for name, value in fields.items())
    assert problems(f"[[tokens]]\n{lines}")
