"""The command that lists open and ended runs."""

from collections.abc import Iterator
from typing import get_args

import click
from msgspec import Raw

from ritornello.cli import output
from ritornello.cli.calling import function_name, utf8
from ritornello.cli.routes import in_one_line, tell, with_routes
from ritornello.errors import RequestError
from ritornello.functions.calling.lists import queries_of
from ritornello.functions.calling.routes import (
    Answer,
    Routes,
    parsed,
)
from ritornello.runs.answers import RunPhase
from ritornello.sync.front import iterated

_COLUMNS = ("id", "function", "key", "phase", "failures", "created", "ended", "end", "status")
_PAGE_MAX = 1000


@click.command("list")
@click.argument("function", required=False, callback=function_name)
@click.option("--open", "is_open", is_flag=True, help="Only open runs.")
@click.option("--ended", "is_ended", is_flag=True, help="Only ended runs.")
@click.option("--failed", is_flag=True, help="Only runs that had a failure.")
@click.option("--phase", type=click.Choice(get_args(RunPhase)))
@click.option("--key", callback=utf8, help="Only runs with this key.")
@click.option("--group", callback=utf8, help="Only runs of this group.")
@click.option("--parent", metavar="ID", callback=utf8, help="Only runs that this run has started.")
@click.option(
    "--since",
    metavar="TIME",
    callback=utf8,
    help="Only runs that ended since then, or are open and have changed since then: 2h, "
    "yesterday, or '2030-01-31 14:00'. Days and times are in UTC, unless they have an offset.",
)
@click.option("--until", metavar="TIME", callback=utf8, help="Like --since, for the latest time.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=100,
    show_default=True,
    help="Maximum number of open runs, and of ended runs.",
)
@with_routes
def list_runs(
    routes: Routes,
    *,
    is_open: bool,
    is_ended: bool,
    failed: bool,
    limit: int,
    is_json: bool,
    **filters: str | None,
) -> None:
    """List the open runs, and then the ended ones, each with the newest first.

    \b
    Examples:
      ritornello runs list --failed --since yesterday
      ritornello runs list ship --open --group customer-2
    """
    ended = None if is_open == is_ended else is_ended
    page = str(min(limit + 1, _PAGE_MAX))
    try:
        queries = queries_of({**filters, "ended": ended, "failed": failed or None, "limit": page})
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    found = _newest(routes, queries, limit)
    if is_json:
        for one in found:
            output.say_json(in_one_line(one))
    else:
        output.table(_COLUMNS, (_row(parsed(one, Answer)) for one in found))


def _newest(routes: Routes, queries: dict[str, dict[str, str]], limit: int) -> Iterator[Raw]:
    try:
        for kind, query in queries.items():
            for count, one in enumerate(iterated(routes.listed("/v1/runs", "runs", query))):
                if count == limit:
                    tell(f"there are more than {limit} {kind} runs; raise --limit")
                    break
                yield one
    except RequestError as error:
        if error.code != "no_history" or "open" not in queries:
            raise
        tell(f"these are only the open runs: {error.detail}")


def _row(one: Answer) -> tuple[object, ...]:
    status = one.summary
    if one.error and one.error not in status:
        status += f"; its last error was {one.error}"
    times = output.moment(one.created_ms), output.moment(one.ended_ms or None)
    names = one.id, one.function, one.key or None
    return *names, one.phase, one.failures, *times, one.end or None, status
