"""Every command has a help text with an example, and shells complete commands."""

import os
import subprocess
import sys
from collections.abc import Iterator

import click
import pytest

from ritornello.cli.commands.completion import SHELLS, VARIABLE
from ritornello.cli.main import ritornello
from tests.sdk.cli.commands import LONG_S, Shell

pytestmark = pytest.mark.live


def walk(command: click.Command, words: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    yield words
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            assert found is not None
            yield from walk(found, (*words, name))


ALL = list(walk(ritornello))


def test_the_list_of_commands_is_complete() -> None:
    assert {words[0] for words in ALL if words} == {
        *("status", "themes", "transfer", "sessions", "new", "tail", "top", "work", "bench"),
        *("run", "runs", "check", "members", "context", "completion", "demo", "functions"),
        *("console", "messages"),
    }
    subcommands = {words[1] for words in ALL if words[:1] == ("sessions",) and len(words) > 1}
    assert subcommands == {
        *("list", "count", "find", "show", "send", "store", "park", "unpark"),
        *("remove", "cancel", "bring-forward", "set-priority"),
    }


@pytest.mark.parametrize("words", ALL, ids=" ".join)
def test_the_help_has_an_example(shell: Shell, words: tuple[str, ...]) -> None:
    result = shell(*words, "--help", url="")
    assert result == shell(*words, "-h", url="")
    assert result.status == 0
    assert result.out.startswith(f"Usage: {' '.join(['ritornello', *words])} ")
    examples = [line.strip() for line in result.out.partition("Example")[2].splitlines()[1:]]
    (first, *_) = examples
    assert "ritornello " in first, result.out
    for word in words:
        assert word in first


def test_it_runs_as_a_module() -> None:
    command = [sys.executable, "-m", "ritornello", "--version"]
    assert subprocess.check_output(command, timeout=LONG_S).startswith(b"ritornello, version ")  # noqa: S603 - our own command


@pytest.mark.parametrize("name", SHELLS)
def test_shells_complete_commands(shell: Shell, name: str) -> None:
    assert VARIABLE in shell("completion", name, url="").out
    environment = {
        **os.environ,
        VARIABLE: f"{name}_complete",
        "COMP_WORDS": "ritornello sessions li" if name != "fish" else "ritornello sessions",
        "COMP_CWORD": "2" if name != "fish" else "li",
    }
    done = subprocess.run(
        [sys.executable, "-m", "ritornello.cli"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=LONG_S,
        check=False,
    )
    assert "list" in done.stdout
    assert "park" not in done.stdout


@pytest.mark.parametrize("words", ALL, ids=" ".join)
def test_no_summary_of_a_command_is_truncated(shell: Shell, words: tuple[str, ...]) -> None:
    commands = shell(*words, "--help", url="").out.partition("Commands:")[2]
    assert "...\n" not in commands
