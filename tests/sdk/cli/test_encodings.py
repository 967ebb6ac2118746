"""Output in encodings that do not have all characters."""

import os
from typing import Any

import msgspec
import pytest

from tests.sdk.cli.commands import LONG_S, Shell

pytestmark = pytest.mark.live


KEY = "caf\u00e9-\u20ac-\U0001f600"


@pytest.fixture
def started(shell: Shell, theme: int) -> int:
    shell.good("new", theme, "--key", KEY)
    return theme


def run(shell: Shell, encoding: str, *words: object) -> tuple[int, str, str]:
    """Run a command whose standard streams have this encoding."""
    environment: Any = {**os.environ, "PYTHONIOENCODING": encoding}
    with shell.begin(*words, env=environment, encoding=encoding) as process:
        out, errors = process.communicate(timeout=LONG_S)
        return process.returncode, out, errors


@pytest.mark.parametrize(
    ("encoding", "shown"),
    [("ascii", r"caf\xe9-\u20ac-\U0001f600"), ("cp1252", "caf\u00e9-\u20ac-\\U0001f600")],
)
def test_unknown_characters_are_escaped(
    shell: Shell, started: int, encoding: str, shown: str
) -> None:
    status, out, errors = run(shell, encoding, "sessions", "list", started)
    assert (status, errors) == (0, "")
    assert out.split("\t")[2] == shown


def test_errors_are_escaped(shell: Shell) -> None:
    status, _, errors = run(shell, "ascii", "work", "ship", "--", KEY)
    assert status == 2
    assert r"there is no command 'caf\xe9-\u20ac-\U0001f600'" in errors


def test_json_stays_valid(shell: Shell, started: int) -> None:
    _, out, _ = run(shell, "cp1252", "--json", "sessions", "list", started)
    assert msgspec.json.decode(out)["key"] == KEY
    assert out.isascii()


def test_tables_of_a_terminal_show_escapes(
    shell: Shell, started: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")
    seen = shell.at_terminal("sessions", "list", started)
    assert seen.status == 0, seen
    assert r"caf\xe9-\u20ac-\U0001f600" in seen.out
