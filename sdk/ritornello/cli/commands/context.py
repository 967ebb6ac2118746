"""Commands for saved clusters."""

from pathlib import Path

import click

from ritornello.cli import contexts, output
from ritornello.cli.global_options import GlobalOptions, utf8
from ritornello.transport.nodes import node_urls


@click.group()
def context() -> None:
    """Manage saved cluster connections, for -c NAME.

    \b
    Examples:
      ritornello context set live --url https://a.example:7601 --token-file ~/.token
      ritornello -c live status
    """


@context.command("list")
@click.pass_obj
def list_contexts(global_options: GlobalOptions) -> None:
    """List the saved clusters. A star marks the current cluster.

    \b
    Example:
      ritornello context list
    """
    saved = contexts.load(global_options.path)
    if global_options.is_json:
        for name, cluster in sorted(saved.known.items()):
            is_current = name == saved.current
            output.say_json({"name": name, "urls": cluster.urls, "is_current": is_current})
        return

    rows = [
        ("*" if name == saved.current else "", name, ",".join(cluster.urls), cluster.token_file)
        for name, cluster in sorted(saved.known.items())
    ]
    output.table(("", "name", "urls", "token file"), rows)


@context.command("set")
@click.argument("name", callback=utf8)
@click.option("--url", "urls", multiple=True, required=True, help="A node's URL. Can be repeated.")
@click.option("--token-file", callback=utf8, help="A file that contains the token.")
@click.option("--ca-file", callback=utf8, help="CA certificates to trust instead of the system's.")
@click.pass_obj
def set_context(
    global_options: GlobalOptions,
    name: str,
    urls: tuple[str, ...],
    token_file: str | None,
    ca_file: str | None,
) -> None:
    """Save a cluster under a name. The first saved cluster becomes the current one.

    \b
    Example:
      ritornello context set local --url http://127.0.0.1:7601
    """
    if not name:
        raise click.UsageError("the name must not be empty")

    saved = contexts.load(global_options.path)
    files = (_absolute_path(token_file), _absolute_path(ca_file))
    saved.known[name] = contexts.Context(node_urls(urls), *files)
    saved.current = saved.current or name
    saved.save()


@context.command()
@click.argument("name")
@click.pass_obj
def use(global_options: GlobalOptions, name: str) -> None:
    """Set the default cluster for commands without -c.

    \b
    Example:
      ritornello context use live
    """
    saved = contexts.load(global_options.path)
    saved.get(name)  # raises if the name is unknown
    saved.current = name
    saved.save()


@context.command()
@click.argument("name")
@click.pass_obj
def remove(global_options: GlobalOptions, name: str) -> None:
    """Remove a saved cluster.

    \b
    Example:
      ritornello context remove live
    """
    saved = contexts.load(global_options.path)
    saved.get(name)  # raises if the name is unknown
    del saved.known[name]
    if saved.current == name:
        saved.current = None
    saved.save()


def _absolute_path(path: str | None) -> str | None:
    """Make a path absolute, so that it works from any directory."""
    return path if path is None or path.startswith("~") else str(Path(path).absolute())
