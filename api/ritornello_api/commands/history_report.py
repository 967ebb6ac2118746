"""Says how much of the history of ended runs a backup or a new cluster has."""

import click

from ritornello_api.commands.formatting import counted, moment
from ritornello_cluster.offline.history import History


def report_history(history: History) -> None:
    """Print the number of runs, and the gaps."""
    if history.error is not None:
        click.echo(f"warning: the history of ended runs is left out: {history.error}", err=True)
        return
    gaps = history.gaps()
    since = ""
    if gaps and gaps[0].start == 0:  # usually these runs have expired
        since = f" since {moment(gaps.pop(0).stop_ms)}"
    click.echo(f"history: {counted(history.run_count, 'ended run')}{since}", err=True)
    for gap in gaps:
        times = f"from {moment(gap.start_ms)} to {moment(gap.stop_ms)}"
        click.echo(f"warning: the history may lack runs that ended {times}", err=True)
