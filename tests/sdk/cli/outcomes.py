"""Commands that must be refused, and commands that run to their end in their own process."""

from typing import Any

from tests.sdk.cli.commands import LONG_S, Result, Shell


def refusal(shell: Shell, *arguments: object, url: str | None = None) -> str:
    """Run a command that must end with status 2, and without output. Returns its errors."""
    result = shell(*arguments, url=url)
    assert (result.status, result.out) == (2, ""), result
    return result.errors


def finished(shell: Shell, *arguments: object, **given: Any) -> Result:
    """Run a command in its own process, until it ends."""
    with shell.begin(*arguments, **given) as process:
        out, errors = process.communicate(timeout=LONG_S)
    return Result(process.returncode, out, errors)
