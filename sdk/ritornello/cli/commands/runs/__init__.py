"""The command `runs`."""

import click

from ritornello.cli.commands.runs.calls import cancel, result, send, start
from ritornello.cli.commands.runs.lists import list_runs
from ritornello.cli.commands.runs.repairs import follow, forget, rewind, show


@click.group()
def runs() -> None:
    """Start, list, show and repair runs of durable functions. A run is an ID, or FUNCTION/KEY.

    \b
    Examples:
      ritornello runs start ship 'Main Street 1' --key order-1
      ritornello runs list --failed --since 1d
      ritornello runs show ship/order-1
      ritornello runs rewind ship/order-1 --to 3
    """


for _command in (list_runs, start, result, send, cancel, show, follow, rewind, forget):
    runs.add_command(_command)
