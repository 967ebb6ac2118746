"""Commands for runs of functions: show and follow them, rewind them, and drop wrong messages."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import click
import msgspec
from msgspec.structs import replace

from ritornello.cli import output
from ritornello.cli.calling import confirm, say_done, utf8, with_client
from ritornello.cli.commands.runs import routes as run_routes
from ritornello.cli.commands.runs.calls import end_option
from ritornello.cli.commands.sessions import about, target_of
from ritornello.cli.parked import Parked, Wanted, chosen, of_theme
from ritornello.errors import SessionNotFound
from ritornello.functions.calling.repairs import (
    Repair,
    entries_before,
    forgetting,
    repair,
    repair_all,
    rewinding,
)
from ritornello.functions.views import RunView, StepView, status_of
from ritornello.functions.world.kept_steps import read_steps
from ritornello.models import Ended, Missed, SessionView
from ritornello.sync import Client
from ritornello.sync.front import run

_SHOWN_BYTES = 200  # results are cut to this size in a table
_NAMED_MAX = 5  # maximum of names in a list; the others are only counted
_KEPT = "a run's result is kept for the `keep` of its function, a day by default"
_PAGE = 100  # runs that are repaired at a time


@contextmanager
def _about(name: str) -> Iterator[None]:
    """Add the name of the run to errors."""
    try:
        with about(name):
            try:
                yield
            except SessionNotFound as error:
                error.detail += f" ({_KEPT})"
                raise
    except (TypeError, ValueError) as error:
        raise click.UsageError(f"{output.plain(name)}: {error}") from error


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@end_option
@with_client
def show(client: Client, *, name: str, end: str | None, is_json: bool) -> None:
    """Show what a run waits for, its timeline, and the traceback of its last failure.

    A run that has ended comes from the history, with its arguments and its result.

    \b
    Example:
      ritornello runs show ship/order-1
    """
    with _about(name):
        status, steps, more = _read(client, name, end)
    if is_json:
        output.say_json({**msgspec.structs.asdict(status), "steps": steps, **more})
        return
    output.table(
        ("id", "key", "phase", "failures", "goes on", "worker", "status"),
        [
            (
                status.id,
                status.key,
                status.phase,
                status.failures,
                output.moment(status.due_ms),
                status.worker or None,
                status.summary,
            )
        ],
    )
    if steps:
        columns = ("step", "kind", "name", "began", "took", "worker", "result")
        output.table(columns, map(_row, steps))
    if status.messages:
        rows = [(one.number, one.name, _short(one.data)) for one in status.messages]
        output.table(("message", "name", "not received yet"), rows)
    if more:
        values = ((field, _short(bytes(more[field]))) for field in more if field != "end")
        output.table(("field", "value"), values)
    for line in status.trace.splitlines():
        output.say(output.plain(line))


def _read(
    client: Client, name: str, end: str | None
) -> tuple[RunView, list[StepView], dict[str, msgspec.Raw]]:
    """The state of a run, its steps, and what only the history knows."""
    if end is not None:
        return run_routes.remembered(client, run_routes.find(client, name), end)
    try:
        view = client.get(target_of(name))
    except SessionNotFound:
        with suppress(run_routes.OldServerError):
            return run_routes.remembered(client, run_routes.find(client, name))
        raise
    status, steps = status_of(view), run(read_steps(client, view))
    if view.phase == "done":
        with suppress(run_routes.OldServerError, SessionNotFound):
            ended, its_steps, more = run_routes.remembered(client, view.id)
            if "end" in more:
                return ended, steps or its_steps, more
    return status, steps, {}


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@with_client
def follow(client: Client, *, name: str, is_json: bool) -> None:
    """Print the live output of a run, until it returns, or is parked or removed.

    Text is printed as it is, and other values as lines of JSON. Standard error says if chunks are
    missing, or if the run has ended without a result.
    With --json, each line is {"chunk": ...} or {"missed": ...}.

    \b
    Example:
      ritornello runs follow ship/order-1
    """
    output.when_unread()
    is_mid_line = False
    with _about(name):
        for chunk in client.follow(target_of(name), ended=True):
            if isinstance(chunk, Ended):
                if chunk.how != "done":
                    output.note(f"ritornello: the run is {chunk.how}")
            elif is_json:
                is_missed = isinstance(chunk, Missed)
                output.say_json({"missed": chunk.count} if is_missed else {"chunk": chunk})
            elif isinstance(chunk, Missed):
                output.note(f"ritornello: {chunk}")
            elif chunk != "":
                text = chunk
                if not isinstance(chunk, str):
                    text = "\n" * is_mid_line + msgspec.json.encode(chunk).decode() + "\n"
                output.write(text)
                is_mid_line = not text.endswith("\n")
    output.write("\n" * is_mid_line)


def _row(one: StepView) -> tuple[object, ...]:
    if one.error:
        result = one.error
    elif one.is_left_out:
        result = "left out: too large to keep"
    elif one.message is not None:
        result = f"message {one.message}: {_short(msgspec.json.encode(one.value))}"
    elif not one.is_over:
        result = f"until {output.moment(one.until_ms)}" if one.until_ms else "no result yet"
    elif one.kind == "message":
        result = "no message in time"
    elif one.kind not in {"sleep", "patch"}:
        result = _short(msgspec.json.encode(one.value))
    else:
        result = ""
    return (
        one.number,
        one.kind,
        one.label or one.name or None,
        output.moment(one.begun_ms),
        output.duration(one.took_ms),
        one.worker or None,
        result or None,
    )


def _short(data: bytes) -> str:
    return output.text_of(data[:_SHOWN_BYTES])


@click.command()
@click.argument("name", metavar="[RUN]", required=False, callback=utf8)
@click.option("--to", type=click.IntRange(min=0), help="The last step to keep; 0 for none.")
@click.option("--before", callback=utf8, metavar="STEP", help="The first step to forget, by name.")
@of_theme
@with_client
def rewind(
    client: Client,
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

    def plan(view: SessionView) -> Repair:
        return rewinding(view, entries_before(view, before or "") if to is None else to)

    wanted = Wanted(reason, older_s)
    match chosen(name, theme, wanted):
        case str(one):
            with _about(one):
                target = target_of(one)
                view = client.get(target)
                if view.phase != "done":  # for a run that is done, `repair` raises an error
                    _preview([plan(view)])
                    confirm("Continue?", is_sure=is_sure)
                run(repair(client, target, plan))
            say_done(one, "rewound", is_json=is_json)
        case of:
            many = _Many(client, plan)
            names = ("run", "function")
            found = Parked(client, of, wanted, is_sure=is_sure, preview=many.preview, names=names)
            found.change(many.repair, "rewound", is_json=is_json)


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@click.argument("message", type=click.IntRange(min=0))
@click.option("--unpark", is_flag=True, help="If the run is parked, let it continue.")
@with_client
def forget(client: Client, *, name: str, message: int, unpark: bool, is_json: bool) -> None:
    """Drop an unwanted message by its number. A run that has received the message is rewound.

    \b
    Example:
      ritornello runs forget ship/order-1 0
    """
    with _about(name):
        plan = partial(forgetting, message=message, unparks=unpark)
        run(repair(client, target_of(name), plan))
    say_done(name, "forgotten", is_json=is_json)


class _Many:
    """Parked runs that are rewound together."""

    def __init__(self, client: Client, plan: Callable[[SessionView], Repair]) -> None:
        self._client = client
        self._plan = plan
        self._plans: list[tuple[SessionView, Repair]] = []

    def preview(self, found: list[SessionView]) -> None:
        """Read the runs, and print the effects of rewinding them."""
        for one in found:
            with suppress(SessionNotFound, TypeError, ValueError):
                view = self._client.get(one.id)
                if view.phase == "parked":
                    # The data of all runs together may be large, so it is not kept.
                    self._plans.append((replace(view, chunks=(), messages=()), self._plan(view)))
        others = len(found) - len(self._plans)
        if others:
            output.note(f"unchanged, because they have no such step: {others}")
        _preview([one for _, one in self._plans])

    def repair(self, *_: object, progress: Callable[[int], object], **__: Any) -> int:  # noqa: ANN401
        """Rewind the runs that have not changed since they were read. Returns how many."""
        count = 0
        for first in range(0, len(self._plans), _PAGE):
            count += run(repair_all(self._client, self._plans[first : first + _PAGE]))
            progress(count)
        return count


def _preview(repairs: Iterable[Repair]) -> None:
    """Print the effects of repairs before they are done."""
    steps = [step for one in repairs for step in one.forgotten]
    again = Counter(
        one.label or one.name for one in steps if one.kind == "step" and not _children(one)
    )
    children = [f"{one.name.rpartition('.')[0]} {id}" for one in steps for id in _children(one)]
    messages = Counter(one.name for one in steps if one.message is not None)
    sleeps = sum(
        one.kind == "sleep" or (one.kind == "message" and one.message is None) for one in steps
    )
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


def _children(one: StepView) -> list[str]:
    """The ids of runs that a step has started."""
    if one.name.endswith(".start"):
        return [str(one.value)]
    return [*map(str, one.value)] if one.name.endswith(".start_many") and one.value else []
