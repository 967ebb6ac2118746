"""Transfers leadership."""

import click

from ritornello.cli import output
from ritornello.cli.global_options import with_client
from ritornello.sync import Client


@click.command()
@click.argument("to", default="")
@with_client
def transfer(client: Client, *, to: str, is_json: bool) -> None:
    """Transfer leadership to the member TO, or the best candidate.

    \b
    Examples:
      ritornello transfer
      ritornello transfer node-2
    """
    answer = client.transfer(to)
    if is_json:
        output.say_json(answer)
    else:
        output.say(f"{answer.leader or 'no known node'} leads")
    if not answer.transferred:
        raise SystemExit(1)
