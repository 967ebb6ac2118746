"""Commands that change runs."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import click
import msgspec
from msgspec import Raw

from ritornello import errors, sync
from ritornello.cli import output
from ritornello.cli.commands.runs.bulk import DONE, change_many, is_many, of_many, say_effects
from ritornello.cli.global_options import confirm, function_name, say_done, utf8
from ritornello.cli.routes import about, tell, with_routes
from ritornello.cli.selection import Parked
from ritornello.common.times import duration_of
from ritornello.errors import SessionNotFound
from ritornello.fields import theme_of
from ritornello.functions.backend.routes import (
    Answer,
    Routes,
    path_of,
)
from ritornello.functions.calling.repairs import Plan, repair
from ritornello.models import SessionView
from ritornello.runs import repairs
from ritornello.runs.answers import RunChanges
from ritornello.runs.records import SCHEDULE
from ritornello.runs.status import OpenRun
from ritornello.sessions.bridge import run
from ritornello.sessions.bulk import SessionFilter
from ritornello.sessions.client import Client
from ritornello.transport.requests import own_error

# The options that also work with a server that has no route for actions on many runs.
_OLD_SERVER_OPTIONS = {"parked", "reason", "older_than", "is_sure"}


@click.command()
@click.argument("name", metavar="[RUN]", required=False, callback=utf8)
@click.option("--to", type=click.IntRange(min=0), help="The last step to keep; 0 for none.")
@click.option("--before", callback=utf8, metavar="STEP", help="The first step to discard, by name.")
@of_many
@with_routes
def rewind(
    routes: Routes,
    *,
    name: str | None,
    to: int | None,
    before: str | None,
    is_json: bool,
    **options: Any,  # noqa: ANN401 - click's
) -> None:
    """Rewind a run, or many runs, to an earlier step.

    The later steps are discarded, and the run resumes immediately. The command first shows the
    effects. On a terminal, it asks for confirmation.

    \b
    Examples:
      ritornello runs rewind ship/order-1 --to 3
      ritornello runs rewind --parked ship --reason 'no answer' --before charge
    """
    if (to is None) == (before is None):
        raise click.UsageError("use either --to NUMBER or --before STEP")

    step = before or "" if to is None else to
    client = routes.client
    plan = partial(repairs.rewind, to=step)
    if is_many(name, options):
        _change(routes, {"action": "rewind", "to": to, "step": before}, options, is_json, plan)
        return

    with about(routes, name or "") as id:
        view = run(client.get(id))
        if view.phase != "done":  # `repair` below raises the error for a run that is done
            open_run = OpenRun.of(view)
            plan(open_run)  # raises now, before the question, if the rewind is impossible
            say_effects(repairs.effects_of(open_run, step))
            confirm("Continue?", is_sure=options["is_sure"])
        run(repair(client, id, plan))
    say_done(name or "", "rewound", is_json=is_json)


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@click.argument("message", type=click.IntRange(min=0))
@click.option("--unpark", is_flag=True, help="If the run is parked, resume it.")
@with_routes
def forget(routes: Routes, *, name: str, message: int, unpark: bool, is_json: bool) -> None:
    """Drop an unwanted message by its number. A run that has received the message is rewound.

    \b
    Example:
      ritornello runs forget ship/order-1 0
    """
    with about(routes, name) as id:
        run(repair(routes.client, id, partial(repairs.forget, number=message, unparks=unpark)))
    say_done(name, "forgotten", is_json=is_json)


@click.command()
@click.argument("name", metavar="[RUN]", required=False, callback=utf8)
@of_many
@with_routes
def unpark(routes: Routes, *, name: str | None, is_json: bool, **options: object) -> None:
    """Resume one or more parked (dead-lettered) runs.

    \b
    Examples:
      ritornello runs unpark ship/order-1
      ritornello runs unpark --parked ship --cause KeyError --per-second 20
    """
    if is_many(name, options):
        _change(routes, {"action": "unpark"}, options, is_json, repairs.unpark)
        return
    with about(routes, name or "") as id:
        run(routes.post(f"{path_of(id)}/unpark", Raw))
    say_done(name or "", "unparked", is_json=is_json)


@click.command()
@click.argument("name", metavar="[RUN]", required=False, callback=utf8)
@of_many
@with_routes
def bring_forward(routes: Routes, *, name: str | None, is_json: bool, **options: object) -> None:
    """Resume a planned, failing or sleeping run now.

    With a filter, it changes only failing runs, unless you name another --phase.

    \b
    Examples:
      ritornello runs bring-forward report/schedule
      ritornello runs bring-forward --function ship --step charge
    """
    if is_many(name, options):
        _change(routes, {"action": "bring_forward"}, options, is_json)
        return
    with about(routes, name or "") as id:
        run(routes.post(f"{path_of(id)}/bring_forward", Raw))
    say_done(name or "", "brought forward", is_json=is_json)


@click.command()
@click.argument("name", metavar="[RUN]", required=False, callback=utf8)
@of_many
@with_routes
def start_again(routes: Routes, *, name: str | None, is_json: bool, **options: object) -> None:
    """Start new runs with the arguments of ended ones.

    Repeating the command does not start a run twice.

    \b
    Example:
      ritornello runs start-again --function ship --phase cancelled --since 2h
    """
    if not is_many(name, options):
        with about(routes, name or "") as id:
            state = run(routes.get(path_of(id), Answer))
        if not state.ended_ms:
            raise click.UsageError(f"the run has not ended: it is {state.phase}")
        options["id"] = id
    _change(routes, {"action": "start_again"}, options, is_json)


@click.command()
@click.argument("name", metavar="[RUN]", required=False, callback=utf8)
@click.option("--undo", is_flag=True, help="Ask the run to undo its steps.")
@click.option("--force", is_flag=True, help="Remove the run immediately, without its undo steps.")
@of_many
@with_routes
def cancel(
    routes: Routes, *, name: str | None, undo: bool, force: bool, is_json: bool, **options: object
) -> None:
    """Cancel one or more runs. With `undo`, a function first undoes its steps (compensation).

    If no worker has declared the function, choose --undo or --force. On a terminal, the command
    asks for confirmation.

    \b
    Examples:
      ritornello runs cancel ship/order-1
      ritornello runs cancel --parked ship --cause KeyError
    """
    if undo and force:
        raise click.UsageError("give --undo or --force, not both")
    fields = {"undo": True} if undo else {"force": True} if force else {}
    if is_many(name, options):
        _change(routes, {"action": "cancel", **fields}, options, is_json)
        return

    with about(routes, name or "") as id:
        _confirm(routes, id, "Cancel", is_sure=bool(options["is_sure"]))
        function = _scheduled_function(routes, id)
        try:
            body = msgspec.json.encode(fields)
            answer = run(routes.post(f"{path_of(id)}/cancel", dict[str, Any], body))
        except errors.BadRequest as error:
            if error.code != "undo_unknown":
                raise
            raise click.UsageError(
                "no worker has declared the function, so it may have undo steps: add --undo to "
                "run them, or --force to remove the run at once"
            ) from error

    say_done(name or "", "undoing" if answer["undoes"] else "cancelled", is_json=is_json)
    for text in answer.get("left", ()):
        tell(text)
    if function is not None:
        tell(
            "the schedule comes back when a worker that has it starts, as in the next deployment. "
            f"To keep it off, run `ritornello themes pause {function}`"
        )


def _scheduled_function(routes: Routes, id: str) -> str | None:
    """The name of the function, if this run is its schedule."""
    # The name is only needed for a hint. The request to cancel reports any real problem.
    with suppress(errors.RequestError):
        state = run(routes.get(path_of(id), Answer))
        if state.key == SCHEDULE and state.planned_ms:
            return state.function
    return None


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@click.option("--yes", "is_sure", is_flag=True, help="Do not ask for confirmation.")
@with_routes
def delete(routes: Routes, *, name: str, is_sure: bool, is_json: bool) -> None:
    """Delete an ended run, with its result and history.

    On a terminal, the command asks for confirmation.

    \b
    Example:
      ritornello runs delete ship/order-1
    """
    with about(routes, name) as id:
        function, _, key = name.partition("/")
        # Refuse a key that several runs have had. Otherwise the older run would stay unnoticed, or
        # a repeated command would delete it.
        other = run(routes.find_ended(function, key, but=id)) if key else None
        if other:
            detail = f"several runs have had this key, such as {id} and {other}: delete each by id"
            raise own_error("key_conflict", detail)
        _confirm(routes, id, "Delete", is_sure=is_sure)
        run(routes.delete(id))
    say_done(name, "deleted", is_json=is_json)


def _confirm(routes: Routes, id: str, verb: str, *, is_sure: bool) -> None:
    if not is_sure and sys.stdin.isatty():
        state = run(routes.get(path_of(id), Answer))
        description = f"run {state.id} of {state.function}, key {state.key or '-'} ({state.phase})"
        confirm(f"{verb} {output.plain(description)}?", is_sure=False)


def _change(
    routes: Routes,
    fields: dict[str, Any],
    options: dict[str, Any],
    is_json: bool,  # noqa: FBT001
    plan: Plan | None = None,
) -> None:
    """Change many runs.

    If the server is too old for that, apply `plan` to each parked run instead. This fallback needs
    a `plan`, and supports only `_OLD_SERVER_OPTIONS`.
    """
    try:
        change_many(routes, fields, is_json=is_json, **options)
    except errors.RequestError as error:
        newer_options = {name for name, value in options.items() if value} - _OLD_SERVER_OPTIONS
        if error.code != "not_found" or plan is None or newer_options:
            raise
        _change_parked(routes.client, plan, fields, options, is_json=is_json)


def _change_parked(
    client: Client, plan: Plan, fields: dict[str, Any], options: dict[str, Any], *, is_json: bool
) -> None:
    """Repair parked runs one by one, for a server that has no actions."""
    sessions: list[SessionView] = []

    def preview(parked: list[SessionView]) -> None:
        sessions.extend(parked)
        total = RunChanges("")
        to = fields.get("step") or fields.get("to") or 0
        if fields["action"] == "rewind":
            for session in parked:
                with suppress(SessionNotFound, TypeError, ValueError):
                    open_run = OpenRun.of(run(client.get(session.id)))
                    total.add(effects=repairs.effects_of(open_run, to))
        say_effects(total.effects)

    def change(*_: object, progress: Callable[[int], object], **__: object) -> int:
        count = 0
        for session in sessions:
            with suppress(SessionNotFound, errors.WrongPhase, TypeError, ValueError):
                run(repair(client, session.id, if_parked))
                count += 1
            progress(count)  # raises after Ctrl-C, so call it for a skipped run too
        return count

    def if_parked(open_run: OpenRun) -> list[repairs.Operation]:
        repairs.unpark(open_run)  # raises unless the run is still parked
        return plan(open_run)

    session_filter = SessionFilter(options["reason"], options["older_than"])
    lister = sync.Client.beside(client)
    theme = theme_of(options["parked"])
    confirmation = {"is_sure": options["is_sure"], "names": ("run", "function")}
    Parked(lister, theme, session_filter, preview=preview, **confirmation).change(
        change, DONE[fields["action"]], is_json=is_json
    )


@click.command("shorten-keep")
@click.argument("function", callback=function_name)
@click.argument("keep")
@click.option("--dry-run", is_flag=True, help="Show the effects without changing anything.")
@click.option("--resume", metavar="ID", help="Resume an interrupted action.")
@click.option("--yes", "is_sure", is_flag=True, help="Do not ask for confirmation.")
@with_routes
def shorten_keep(routes: Routes, *, keep: str, **options: Any) -> None:  # noqa: ANN401
    """Shorten the retention of a function's existing results.

    They expire KEEP after their run ended, which frees memory. Starting a run with an expired
    result's key runs the function again. Parents keep the results that they need. The command first
    shows the effects. On a terminal, it asks for confirmation.

    \b
    Examples:
      ritornello runs shorten-keep ship 2h
    """
    # A bare number would mean seconds. If the user meant hours, all results would expire.
    if keep.strip("0. ").replace(".", "").isdigit():
        raise click.UsageError(f"KEEP needs a unit, such as {keep.strip()}h or {keep.strip()}d")
    try:
        fields = {"action": "shorten_keep", "keep_ms": round(duration_of(keep, "KEEP") * 1000)}
    except ValueError as error:
        raise click.UsageError(str(error)) from error

    tell("counting the results; later ones get the `keep` in the function's code")
    options |= dict.fromkeys(("parked", "per_second", "phase", "failed", "reason", "older_than"))
    change_many(routes, fields, **options)
