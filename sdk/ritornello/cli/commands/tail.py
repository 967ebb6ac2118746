"""Prints events as they happen."""

import click

from ritornello.cli import output
from ritornello.cli.global_options import THEME, with_client
from ritornello.sync import Client


@click.command()
@click.option(
    "--theme", "themes", type=THEME, multiple=True, help="Only this theme. Can be repeated."
)
@click.option(
    "--kind", "kinds", multiple=True, help="Only events of this kind, such as created or removed."
)
@click.option("--after", help="Resume after this position. 0 begins with the oldest known event.")
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many events.")
@with_client
def tail(
    client: Client,
    *,
    themes: tuple[int, ...],
    kinds: tuple[str, ...],
    after: str | None,
    count: int | None,
    is_json: bool,
) -> None:
    """Stream session and theme events until Ctrl-C.

    The first column is the event's position, a cursor from which --after resumes. A `resync` event
    means that the events up to its position are no longer available, for example because the node
    has restarted.

    \b
    Examples:
      ritornello tail --theme ship
      ritornello --json tail --kind parked --after 0
    """
    output.when_unread()
    for number, event in enumerate(client.events(themes or None, kinds=kinds, after=after), 1):
        if is_json:
            output.say_json(event)
        else:
            theme = event.theme_name or event.theme
            output.row((event.place, event.kind, theme, event.id, event.key, event.revision))
        if event.kind == "resync":
            output.note(
                f"ritornello: events up to {event.place} are gone: the node has restarted, or does "
                "not keep events for so long. Later events follow"
            )
        if number == count:
            return
