"""The command `runs`."""

import click

from ritornello.cli.commands.runs import calls, erasing, lists, repairs, show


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


runs.add_command(lists.list_runs)
runs.add_command(lists.count)
runs.add_command(repairs.shorten_keep)
for _command in (calls.start, calls.result, calls.send, show.show, show.follow):
    runs.add_command(_command)
for _command in (repairs.unpark, repairs.bring_forward, repairs.rewind, repairs.forget):
    runs.add_command(_command)
for _command in (repairs.cancel, repairs.start_again, repairs.delete, erasing.erase):
    runs.add_command(_command)
