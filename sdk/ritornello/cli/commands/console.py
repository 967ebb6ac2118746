"""Opens the console of a folder."""

import sys
import time
import webbrowser

import click

from ritornello.cli import output
from ritornello.cli.global_options import with_client
from ritornello.sync import Client
from ritornello.transport.nodes import folder_of


@click.command()
@with_client
def console(client: Client, *, is_json: bool) -> None:
    """Open the web console in local mode.

    The folder's server keeps running until Ctrl-C.

    \b
    Example:
      ritornello --folder runs console
    """
    if (folder := folder_of(client._addresses)) is None:
        raise click.UsageError("name a --folder; for a cluster, open a node's URL in a browser")

    shown = None
    while True:
        # A request restarts the server if it has died. A new server has a new address and token.
        client.cluster()
        url, token = (
            (folder / f"console.{suffix}").read_text().strip() for suffix in ("url", "token")
        )

        if (url, token) != shown:
            shown = url, token
            if is_json:
                output.say_json({"url": url, "token": token})
            else:
                output.say(f"The console is at {url} until Ctrl-C. Sign in with {token}")
            if sys.stdout.isatty():
                # The URL has no token, because all users can see the arguments of a process.
                webbrowser.open(url)
        time.sleep(1)
