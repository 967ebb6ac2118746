"""The command that lists open and ended runs."""

from collections.abc import Iterator

import click
from msgspec import Raw

from ritornello.cli import output
from ritornello.cli.calling import function_name, utf8, with_client
from ritornello.cli.commands.runs.routes import NoHistoryError, Run, in_one_line, listed, parsed
from ritornello.sync import Client

_OPEN = ("planned", "ready", "running", "sleeping", "waiting", "failing", "parked")
_ENDED = ("returned", "cancelled", "restarted", "failed", "skipped", "unknown")
_COLUMNS = ("id", "function", "key", "phase", "failures", "created", "ended", "end", "status")
_PAGE_MAX = 1000


@click.command("list")
@click.argument("function", required=False, callback=function_name)
@click.option("--open", "is_open", is_flag=True, help="Only open runs.")
@click.option("--ended", "is_ended", is_flag=True, help="Only ended runs.")
@click.option("--failed", is_flag=True, help="Only runs that had a failure.")
@click.option("--phase", type=click.Choice([*_OPEN, *_ENDED]))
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
@with_client
def list_runs(
    client: Client,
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
    query = {name: value for name, value in filters.items() if value is not None}
    query["limit"] = str(min(limit + 1, _PAGE_MAX))
    if failed:
        query["failed"] = "true"
    phase = query.get("phase")
    kinds = [
        kind
        for kind, phases, is_asked in (("open", _OPEN, is_open), ("ended", _ENDED, is_ended))
        if (is_asked or is_open == is_ended) and phase in {None, *phases}
    ]
    if not kinds:
        raise click.UsageError(f"a run that is {phase} is not {'open' if is_open else 'ended'}")
    found = _each(client, kinds, query, limit)
    if is_json:
        for one in found:
            output.say_json(in_one_line(one))
    else:
        output.table(_COLUMNS, (_row(parsed(one, Run)) for one in found))


def _each(client: Client, kinds: list[str], query: dict[str, str], limit: int) -> Iterator[Raw]:
    try:
        for kind in kinds:
            yield from _newest(client, kind, query, limit)
    except NoHistoryError as error:
        if "open" not in kinds:
            raise
        output.note(f"ritornello: these are only the open runs: {output.plain(error.detail)}")


def _newest(client: Client, kind: str, query: dict[str, str], limit: int) -> Iterator[Raw]:
    query = {**query, "ended": "true" if kind == "ended" else "false"}
    for count, one in enumerate(listed(client, "/v1/runs", "runs", query)):
        if count == limit:
            output.note(f"ritornello: there are more than {limit} {kind} runs; raise --limit")
            return
        yield one


def _row(one: Run) -> tuple[object, ...]:
    status = one.summary
    if one.error and one.error not in status:
        status += f"; its last error was {one.error}"
    created, ended = output.moment(one.created_ms), output.moment(one.ended_ms)
    return one.id, one.function, one.key, one.phase, one.failures, created, ended, one.end, status
