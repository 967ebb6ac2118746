"""Shows the cluster and its themes, and refreshes."""

import time

import click
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from ritornello import RitornelloError
from ritornello.cli import output
from ritornello.cli.commands.themes import THEME_COLUMNS, theme_row
from ritornello.cli.global_options import Seconds, with_client
from ritornello.models import ClusterView, ThemeView
from ritornello.sync import Client

_WARNINGS_MAX = 5  # so that the themes still fit on the screen


@click.command()
@click.option("--every", "every_s", type=Seconds(min=0.05), default=1.0, help="Refresh interval.")
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many updates.")
@with_client
def top(client: Client, *, every_s: float, count: int | None, is_json: bool) -> None:
    """Watch the cluster, its most urgent warnings and its themes.

    The display refreshes until Ctrl-C.

    \b
    Examples:
      ritornello top
      ritornello --json top --count 1
    """
    updates = 0
    rate = _Rate()
    if is_json or not output.is_terminal():
        output.when_unread()
        while count is None or updates < count:
            cluster = client.cluster()
            themes = client.themes()
            output.say_json({"cluster": cluster, "themes": themes})
            updates += 1
            if updates != count:
                time.sleep(every_s)
        return

    with Live(console=output.console, screen=count is None, auto_refresh=False) as live:
        while count is None or updates < count:
            try:
                live.update(_draw(client.cluster(), client.themes(), rate), refresh=True)
            except RitornelloError as error:
                if not updates:  # an error at the start is probably not temporary
                    raise
                live.update(Text(str(error), style="red"), refresh=True)
            updates += 1
            if updates != count:
                time.sleep(every_s)


class _Rate:
    """How fast the log grows."""

    def __init__(self) -> None:
        self._last: tuple[float, int] | None = None

    def of(self, index: int) -> str:
        now_s = time.monotonic()
        last, self._last = self._last, (now_s, index)
        if last is None:
            return "-"
        last_s, last_index = last
        if now_s <= last_s:
            return "-"
        return f"{(index - last_index) / (now_s - last_s):.0f}"


def _draw(cluster: ClusterView, themes: list[ThemeView], rate: _Rate) -> Group:
    head = Text(
        f"{cluster.leader or 'no node'} leads in term {cluster.term}   "
        f"{cluster.sessions} sessions   {rate.of(cluster.committed_index)} batches/s   "
        f"{cluster.waiting_operations} operations and {cluster.waiting_consumers} consumers wait "
        f"at {cluster.node}"
    )
    members = Text(
        "   ".join(
            f"{peer.node}{'*' if peer.is_leader else ''} {'up' if peer.is_connected else 'DOWN'}"
            for peer in cluster.members
        )
    )

    warnings = [
        Text(output.plain(warning.text), style="yellow")
        for warning in (cluster.warnings or ())[:_WARNINGS_MAX]
    ]

    table = Table(*THEME_COLUMNS, box=None, header_style="bold", pad_edge=False)
    for theme in sorted(themes, key=lambda theme: (-theme.ready - theme.active, theme.theme)):
        table.add_row(*("" if cell is None else str(cell) for cell in theme_row(theme)))
    return Group(head, members, *warnings, Text(), table)
