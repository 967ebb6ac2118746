"""The command that erases runs."""

from typing import Any

import click

from ritornello.cli.commands.runs.bulk import change_many, is_many, of_many
from ritornello.cli.global_options import utf8
from ritornello.cli.routes import with_routes
from ritornello.functions.backend.routes import Routes
from ritornello.functions.calling.job import run_not_found


@click.command()
@click.argument("name", metavar="[RUN]", required=False, callback=utf8)
@click.option("--ended", is_flag=True, help="Only ended runs and jobs.")
@of_many
@with_routes
def erase(routes: Routes, *, name: str | None, is_json: bool, **options: Any) -> None:  # noqa: ANN401
    """Erase runs, jobs and their descendants, even from disk.

    FUNCTION/KEY means all runs that have had the key. Open runs end immediately, without
    their cleanup. The command first shows the effects. On a terminal, it asks for confirmation.
    Earlier backups and large values stay: see "What stays" in docs/erasure.md.

    \b
    Examples:
      ritornello runs erase ship/order-1
      ritornello runs erase --group customer-7 --dry-run
    """
    if not is_many(name, options | {"dry_run": False, "resume": None}):
        function, slash, key = (name or "").partition("/")
        options |= {"function": function, "key": key} if slash else {"id": name}

    plan = change_many(routes, {"action": "erase"}, is_json=is_json, **options)
    if name and not plan.found:
        raise run_not_found("there is no such run or job, or it was erased already")
