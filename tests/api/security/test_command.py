"""The command `new-token`."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from ritornello_api.commands.new_token import new_token_command
from ritornello_api.security import Scope, Tokens, Unauthenticated
from ritornello_api.security.principals import Themes
from tests.api.security.files import swap


def run(*arguments: str) -> tuple[str, str, int]:
    result = CliRunner().invoke(new_token_command, arguments)
    return result.stdout, result.stderr, result.exit_code


def test_it_prints_an_entry_and_a_token(tmp_path: Path) -> None:
    path = tmp_path / "tokens.toml"
    first = run("--name", 'the "first" one\\', "--scope", "admin")
    second = run("--name", "b", "--theme", "1-9", "--theme", "20", "--expires", "2901-01-01")
    assert (first[2], second[2]) == (0, 0)
    swap(path, first[0] + second[0].replace("2901", "2001"))
    tokens = Tokens(path)
    token, ended = first[1].split()[-1], second[1].split()[-1]
    assert token not in first[0]
    assert tokens.identify(token).name == 'the "first" one\\'
    assert tokens.identify(token).scope is Scope.ADMIN
    with pytest.raises(Unauthenticated, match="expired"):
        tokens.identify(ended)
    limited = next(one for one in tokens.files.value.tokens.values() if one.name == "b")
    themes = Themes.of([(1, 9), (20, 20), (3159753541, 3159753541)])  # with `schedule.20`
    assert (limited.themes, limited.scope) == (themes, Scope.OPERATE)


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--name", ""], "needs a name"),
        (["--name", "a", "--theme", "9x"], "has the theme '9x'"),
        (["--name", "a", "--scope", "root"], "'root' is not one of"),
        (["--name", "a", "--expires", "90d"], "'90d' is not a date; write a date such as 20"),
        (["--name", "a", "--expires", "2001-01-01"], "'2001-01-01' is in the past; it is 20"),
        ([], "--name"),
    ],
)
def test_invalid_arguments_make_no_token(arguments: list[str], says: str) -> None:
    output, errors, status = run(*arguments)
    assert (output, status) == ("", 2)
    assert says in errors
    assert "rit_" not in errors
