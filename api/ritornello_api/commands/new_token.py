"""`ritornello-server new-token`: makes a token, and its entry for the file of tokens."""

from datetime import UTC, datetime

import click

from ritornello_api.schemas.times import utc_date
from ritornello_api.security.errors import FileError
from ritornello_api.security.principals import Scope
from ritornello_api.security.tokens import hash_token, new_token
from ritornello_api.security.tokens_file import parse_file
from ritornello_api.settings.kinds import to_toml

_SCOPES = [scope.name.lower() for scope in Scope]


def _later(ctx: click.Context, param: click.Parameter, text: str | None) -> datetime | None:
    """Parse a time in the future, in UTC unless it has an offset. For `callback`."""
    if text is None:
        return None
    now = datetime.now(UTC)
    expiry = utc_date(text)
    if expiry is None:
        example = f"{now.year + 1}-01-31"
        message = f"{text!r} is not a date; write a date such as {example} or {example}T18:00Z"
        raise click.BadParameter(message, ctx, param)
    if expiry <= now:
        message = f"{text!r} is in the past; it is {now:%Y-%m-%dT%H:%MZ} now"
        raise click.BadParameter(message, ctx, param)
    return expiry


@click.command("new-token")
@click.option("--name", required=True, help="The token's user. This name appears in logs.")
@click.option(
    "--scope",
    type=click.Choice(_SCOPES),
    default="operate",
    show_default=True,
    help="The token's permissions. `enqueue` only adds work. From `read` on, each scope includes "
    "the previous ones.",
)
@click.option(
    "--theme",
    "themes",
    multiple=True,
    help="A theme such as ship, or a range such as 1-99. Can be repeated. Default: all themes.",
)
@click.option(
    "--expires",
    metavar="DATE",
    callback=_later,
    help="When the token expires, in UTC: 2030-01-31 or 2030-01-31T18:00Z. Default: never.",
)
def new_token_command(
    name: str, scope: str, themes: tuple[str, ...], expires: datetime | None
) -> None:
    """Create an API token.

    Prints an entry for http.tokens_file to standard output: append it to the file. Prints the token
    itself to standard error. The token is not stored anywhere, and cannot be shown again.
    """
    token = new_token()
    lines = [
        "[[tokens]]",
        f"name = {to_toml(name)}",
        f'hash = "{hash_token(token)}"',
        f'scopes = ["{scope}"]',
    ]
    if themes:
        lines.append(f"themes = {to_toml(themes)}")
    if expires is not None:
        lines.append(f"expires = {expires:%Y-%m-%dT%H:%M:%SZ}")
    entry = "\n".join(lines) + "\n"
    try:
        parse_file("the entry", entry.encode())
    except FileError as error:
        raise click.UsageError("; ".join(error.problems)) from error
    click.echo(entry)
    click.echo(f"The token, which is not shown again: {token}", err=True)
