"""Commands that change runs."""

import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import click
import msgspec
from msgspec import UNSET, Raw
from msgspec.structs import replace

from ritornello import errors, sync
from ritornello.cli import output
from ritornello.cli.calling import confirm, say_done, utf8
from ritornello.cli.parked import Parked, Wanted, chosen, of_theme
from ritornello.cli.routes import about, with_routes
from ritornello.client import Client
from ritornello.errors import SessionNotFound
from ritornello.front import run
from ritornello.functions.calling.repairs import repair, repair_all
from ritornello.functions.calling.routes import (
    Answer,
    Routes,
    path_of,
)
from ritornello.models import SessionView
from ritornello.runs import repairs
from ritornello.runs.answers import Step
from ritornello.runs.status import OpenRun

_NAMED_MAX = 5  # maximum of names in a list; the others are only counted
_PAGE = 100  # runs that are repaired at a time


@click.command()
@click.argument("name", metavar="[RUN]", required=False, callback=utf8)
@click.option("--to", type=click.IntRange(min=0), help="The last step to keep; 0 for none.")
@click.option("--before", callback=utf8, metavar="STEP", help="The first step to forget, by name.")
@of_theme
@with_routes
def rewind(
    routes: Routes,
    *,
    name: str | None,
    to: int | None,
    before: str | None,
    theme: int | None,
    reason: str | None,
    older_s: float | None,
    is_sure: bool,
    is_json: bool,
) -> None:
    """Rewind a run, or all parked runs of a function, to an earlier step.

    A run forgets the later steps, and continues at once. The command first shows the effects. On a
    terminal, the command asks for confirmation.

    \b
    Examples:
      ritornello runs rewind ship/order-1 --to 3
      ritornello runs rewind --parked ship --reason 'no answer' --before charge
    """
    if (to is None) == (before is None):
        raise click.UsageError("use either --to NUMBER or --before STEP")

    step = before or "" if to is None else to
    client = routes.client
    wanted = Wanted(reason, older_s)
    match chosen(name, theme, wanted):
        case str(one):
            with about(routes, one) as id:
                view = run(client.get(id))
                if view.phase != "done":  # for a run that is done, `repair` raises an error
                    _preview(_planned(view, step)[1])
                    confirm("Continue?", is_sure=is_sure)
                run(repair(client, id, partial(repairs.rewind, to=step)))
            say_done(one, "rewound", is_json=is_json)
        case of:
            many = _Many(client, step)
            names, lister = ("run", "function"), sync.Client.beside(client)
            found = Parked(lister, of, wanted, is_sure=is_sure, preview=many.preview, names=names)
            found.change(many.repair, "rewound", is_json=is_json)


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@click.argument("message", type=click.IntRange(min=0))
@click.option("--unpark", is_flag=True, help="If the run is parked, let it continue.")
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
@of_theme
@with_routes
def unpark(
    routes: Routes,
    *,
    name: str | None,
    theme: int | None,
    reason: str | None,
    older_s: float | None,
    is_sure: bool,
    is_json: bool,
) -> None:
    """Let a parked run continue, or all parked runs of a function.

    \b
    Examples:
      ritornello runs unpark ship/order-1
      ritornello runs unpark --parked ship --reason 'no answer'
    """
    client = sync.Client.beside(routes.client)
    wanted = Wanted(reason, older_s)
    match chosen(name, theme, wanted):
        case str(one):
            with about(routes, one) as id:
                run(routes.post(f"{path_of(id)}/unpark", Raw))
            say_done(one, "unparked", is_json=is_json)
        case of:
            found = Parked(client, of, wanted, is_sure=is_sure, names=("run", "function"))
            found.change(client.unpark_all, "unparked", is_json=is_json)


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@with_routes
def bring_forward(routes: Routes, *, name: str, is_json: bool) -> None:
    """Let a run continue now, if it is planned, failing or asleep.

    \b
    Examples:
      ritornello runs bring-forward ship/order-1
      ritornello runs bring-forward report/schedule
    """
    with about(routes, name) as id:
        run(routes.post(f"{path_of(id)}/bring_forward", Raw))
    say_done(name, "brought forward", is_json=is_json)


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@click.option("--undo", is_flag=True, help="Ask the run to undo its steps.")
@click.option("--force", is_flag=True, help="Remove the run at once, without its undo steps.")
@click.option("--yes", "is_sure", is_flag=True, help="Do not ask for confirmation.")
@with_routes
def cancel(
    routes: Routes, *, name: str, undo: bool, force: bool, is_sure: bool, is_json: bool
) -> None:
    """Cancel a run. If its function has `undo`, the run first undoes its steps.

    If no worker has declared the function, choose --undo or --force. On a terminal, the command
    asks for confirmation.

    \b
    Example:
      ritornello runs cancel ship/order-1
    """
    if undo and force:
        raise click.UsageError("give --undo or --force, not both")
    fields = {"undo": True} if undo else {"force": True} if force else {}
    with about(routes, name) as id:
        _confirm(routes, id, "Cancel", is_sure=is_sure)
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
    say_done(name, "undoing" if answer["undoes"] else "cancelled", is_json=is_json)


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@click.option("--yes", "is_sure", is_flag=True, help="Do not ask for confirmation.")
@with_routes
def delete(routes: Routes, *, name: str, is_sure: bool, is_json: bool) -> None:
    """Delete a run that has ended, with its result and its history.

    On a terminal, the command asks for confirmation.

    \b
    Example:
      ritornello runs delete ship/order-1
    """
    with about(routes, name) as id:
        _confirm(routes, id, "Delete", is_sure=is_sure)
        run(routes.delete(id))
    say_done(name, "deleted", is_json=is_json)


def _confirm(routes: Routes, id: str, verb: str, *, is_sure: bool) -> None:
    if not is_sure and sys.stdin.isatty():
        found = run(routes.get(path_of(id), Answer))
        what = f"run {found.id} of {found.function}, key {found.key or '-'} ({found.phase})"
        confirm(f"{verb} {output.plain(what)}?", is_sure=False)


def _planned(view: SessionView, to: int | str) -> tuple[list[repairs.Operation], list[Step]]:
    """The operations of a rewind, and the entries that it drops."""
    found = OpenRun.of(view)
    operations, kept = repairs.rewind(found, to), repairs.entries_kept(found, to)
    dropped = enumerate(found.timeline.entries[kept:], kept + 1)
    # The values of many runs together may be large, so they are not kept.
    return operations, [replace(found.steps.view(*one), value=Raw()) for one in dropped]


class _Many:
    """Parked runs that are rewound together."""

    def __init__(self, client: Client, to: int | str) -> None:
        self._client = client
        self._to = to
        self._plans: list[tuple[str, list[repairs.Operation]]] = []

    def preview(self, found: list[SessionView]) -> None:
        """Read the runs, and print the effects of rewinding them."""
        dropped: list[Step] = []
        for one in found:
            with suppress(SessionNotFound, TypeError, ValueError):
                view = run(self._client.get(one.id))
                if view.phase == "parked":
                    operations, steps = _planned(view, self._to)
                    self._plans.append((view.key or view.id, operations))
                    dropped += steps
        others = len(found) - len(self._plans)
        if others:
            output.note(f"unchanged, because they have no such step: {others}")
        _preview(dropped)

    def repair(self, *_: object, progress: Callable[[int], object], **__: Any) -> int:  # noqa: ANN401
        """Rewind the runs that have not changed since they were read. Returns how many."""
        count = 0
        for first in range(0, len(self._plans), _PAGE):
            count += run(repair_all(self._client, self._plans[first : first + _PAGE]))
            progress(count)
        return count


def _preview(steps: list[Step]) -> None:
    """Print the effects of dropping these entries."""
    done = (one for one in steps if one.kind == "step" and not one.children)
    again = Counter(one.label or one.name or "" for one in done)
    children = [
        f"{(one.name or '').rpartition('.')[0]} {id}" for one in steps for id in one.children or ()
    ]
    messages = Counter(one.name or "" for one in steps if one.message is not UNSET)
    sleeps = sum(one.kind in {"sleep", "message"} and one.message is UNSET for one in steps)
    for what, names in (
        ("steps that are done again", _counted(again)),
        ("runs that were started by forgotten steps, and are not stopped", children),
        ("messages that are received again", _counted(messages)),
        ("sleeps and waits that start again", [str(sleeps)] if sleeps else []),
    ):
        if names:
            more = f", and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
            output.note(output.plain(f"{what}: {', '.join(names[:_NAMED_MAX])}{more}"))


def _counted(names: Counter[str]) -> list[str]:
    return [f"{count} {name}" for name, count in names.most_common()]
