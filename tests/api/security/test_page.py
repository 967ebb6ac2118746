"""The examples in `docs/security.md` work."""

import re
import subprocess
from pathlib import Path

import pytest

from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.security import Scope, hash_token
from ritornello_api.security.principals import Themes
from ritornello_api.security.tokens_file import parse_file

PAGE = (Path(__file__).parents[3] / "docs" / "security.md").read_text(encoding="utf-8")


def block(language: str) -> str:
    (found,) = re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    return str(found)


def test_the_file_on_the_page_is_valid() -> None:
    first, second = parse_file("docs/security.md", block("toml").encode()).tokens.values()
    assert (first.name, first.scope, first.themes) == (
        "billing workers",
        Scope.OPERATE,
        Themes.of(
            [
                (one, one)
                for name in ("invoice", "pay")
                for one in map(theme_number, (name, f"steps.{name}", f"schedule.{name}"))
                if one
            ]
        ),
    )
    assert (second.scope, second.themes, second.expires_s) == (Scope.READ, None, float("inf"))


@pytest.mark.live
def test_the_commands_of_the_page_make_tokens() -> None:
    for _ in range(5):
        shell = subprocess.run(  # noqa: S603 - our own text
            ["/bin/sh", "-c", block("sh")], check=True, capture_output=True, text=True
        )
        token, digest = (line.split()[-1] for line in shell.stdout.splitlines())
        assert hash_token(token) == digest


def test_the_page_quotes_the_log() -> None:
    assert "`reloaded the tokens`" in PAGE
