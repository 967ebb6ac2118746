"""Creates a session."""

from typing import Any

import click

from ritornello.cli import output
from ritornello.cli.commands.sessions import about, read_data
from ritornello.cli.global_options import THEME, Seconds, utf8, with_client
from ritornello.common.names import theme_name
from ritornello.sync import Client


@click.command()
@click.argument("theme", type=THEME)
@click.option("--key", callback=utf8, help="A deduplication key, unique in the theme.")
@click.option("--data", help="The session's data, as text.")
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, allow_dash=True),
    help="A file with the session's data; - is standard input.",
)
@click.option("--after", type=Seconds(min=0), default=0.0, help="Delay until the session is due.")
@click.option(
    "--priority",
    type=click.IntRange(0, 65_535),
    help="Sessions with lower numbers are delivered first.  [default: 128]",
)
@click.option(
    "--group", callback=utf8, help="The session's group, for limits such as max_active_per_group."
)
@click.option(
    "--on-conflict",
    type=click.Choice(["reject", "return_existing", "bring_forward"]),
    default="reject",
    help="What to do if another session has the key.",
)
@with_client
def new(
    client: Client,
    *,
    theme: int,
    key: str | None,
    data: str | None,
    file: str | None,
    is_json: bool,
    **options: Any,  # noqa: ANN401 - click's
) -> None:
    """Create a session of THEME that is due now or later.

    A session is a durable job, and THEME is its queue: a name of your choice, such as `ship`, or a
    number.

    \b
    Examples:
      ritornello new ship --key order-1 --data 'ship it'
      ritornello new ship --after 1h --file order.json
      tar c orders | ritornello new ship --file -
    """
    chunk = read_data(data, file)
    name = str(theme_name(theme) or theme)
    with about(name if key is None else f"{name}/{key}"):
        created = client.new(theme, chunk, key=key, **options)
    is_brought_forward = not created.created and options["on_conflict"] == "bring_forward"
    if is_brought_forward and options["priority"] is not None:
        output.note("--priority was ignored: an existing session keeps its priority")

    if is_json:
        output.say_json(created)
    else:
        output.say(created.id if created.created else f"{created.id}\talready exists")
