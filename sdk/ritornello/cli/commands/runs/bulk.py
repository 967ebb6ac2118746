"""Changes all runs that pass a filter: first says what would happen, and then does it."""

import sys
from collections import Counter
from typing import Any

import click
import msgspec

from ritornello.cli import output
from ritornello.cli.commands.runs.lists import queries_in, with_filters
from ritornello.cli.global_options import confirm, function_name, together
from ritornello.cli.routes import tell
from ritornello.common.filters import refuse_empty
from ritornello.fields import theme_of
from ritornello.functions.backend.routes import Routes
from ritornello.functions.calling.actions import change_runs, query_for
from ritornello.runs.answers import FOR_ENDED, NO_LONGER_PASSES, Effects, RunChanges
from ritornello.runs.repairs import DONE_AGAIN, LEFT_RUNNING
from ritornello.sessions.bridge import run

_NAMED_MAX = 5  # maximum of names in a list; the others are only counted
DONE = {
    "unpark": "unparked",
    "bring_forward": "brought forward",
    "cancel": "cancelled",
    "rewind": "rewound",
    "start_again": "started again",
    "erase": "erased",
    "shorten_keep": "given a shorter keep",
}

# The options for changing many runs
of_many = together(
    click.option("--function", callback=function_name, help="All runs of this function."),
    click.option(
        "--parked",
        metavar="FUNCTION",
        callback=function_name,
        help="All parked runs of this function.",
    ),
    with_filters,
    click.option("--dry-run", is_flag=True, help="Show the effects without changing anything."),
    click.option(
        "--per-second",
        type=click.FloatRange(0, min_open=True),
        help="Rate limit: change at most this many runs per second.",
    ),
    click.option("--resume", metavar="ID", help="Resume an interrupted action."),
    click.option("--yes", "is_sure", is_flag=True, help="Do not ask for confirmation."),
)


def is_many(name: str | None, options: dict[str, Any]) -> bool:
    """Whether a command is for many runs, not for one. Raises `UsageError`."""
    has_options = any(
        value not in {None, False} for key, value in options.items() if key != "is_sure"
    )
    if (name is not None) == has_options:
        raise click.UsageError("pass either a RUN, or options for many runs, such as --parked")
    return has_options


def change_many(
    routes: Routes,
    fields: dict[str, Any],
    *,
    parked: str | None,
    dry_run: bool,
    per_second: float | None,
    resume: str | None,
    is_sure: bool,
    is_json: bool,
    **filters: Any,  # noqa: ANN401 - click's
) -> RunChanges:
    """Do an action with these `fields`, after its dry run. Returns the sums of the dry run."""
    action = fields["action"]
    done = DONE[action]
    filters = _expand_parked(filters, parked)
    query = _build_query(action, filters)
    function = filters["function"]

    plan = run(change_runs(routes, query, {**fields, "id": resume, "dry_run": True}))
    selection = _describe_runs(plan.found, action, function, filters["phase"])
    output.note(f"found {selection}; {plan.count} can be {done}")
    _say_skipped(plan.skipped)
    say_effects(plan.effects)
    if plan.gaps:
        tell("this node's history lacks some runs: see `ritornello runs list --ended`")

    # An erasure that finds nothing still removes deleted runs from the files.
    has_work = plan.count or action == "erase"
    is_over = dry_run or not has_work
    if not is_over:
        confirm("Continue?", is_sure=is_sure)

    total = RunChanges(plan.id)
    bar = click.progressbar(
        length=plan.count, hidden=is_over or not sys.stderr.isatty(), file=sys.stderr
    )

    def progress(so_far: RunChanges) -> None:
        bar.update(so_far.count - total.count)
        total.count = so_far.count
        total.skipped = so_far.skipped

    try:
        if not is_over:
            fields = {**fields, "id": plan.id, "dry_run": False}
            with bar:
                changes = run(change_runs(routes, query, fields, per_second, progress))
            is_over = True

            missing = plan.found - changes.found
            # Runs that have stopped matching since the dry run count as skipped. The server cannot
            # count them, because it no longer finds them. In an erasure, the missing runs were not
            # skipped: they are descendants that were erased with an earlier page.
            if missing > 0 and action not in {*FOR_ENDED, "erase"}:
                total.add(skipped={NO_LONGER_PASSES: missing})
    finally:
        _say_skipped(Counter(total.skipped) - Counter(plan.skipped))
        if not is_over:
            tell(f"a few more may be {done}; to continue, add --resume {plan.id}")
        if is_json:
            report = msgspec.to_builtins(plan if dry_run or not plan.count else total)
            report |= {"found": plan.found, "effects": plan.effects, "dry_run": dry_run}
            output.say_json({**report, "theme": function and theme_of(function), "done": done})
        elif not dry_run:
            output.say(f"{total.count} of {selection} {done}")
    return plan


def _expand_parked(filters: dict[str, Any], parked: str | None) -> dict[str, Any]:
    """Add the filters that `--parked FUNCTION` stands for. Raises `UsageError`."""
    if parked is None:
        return filters
    if filters["function"] or filters["phase"]:
        raise click.UsageError("--parked already says the --function and the --phase")
    return filters | {"function": parked, "phase": "parked"}


def _build_query(action: str, filters: dict[str, Any]) -> dict[str, str]:
    """The query that selects the runs for an action. Raises ValueError and `UsageError`."""
    refuse_empty({name: value for name, value in filters.items() if value is not None})

    # Only an erasure can select both open and ended runs, which None stands for.
    ended = (filters["ended"] or None) if action == "erase" else action in FOR_ENDED
    return query_for(action, [*queries_in(filters, ended=ended).values()])


def _describe_runs(count: int, action: str, function: str | None, phase: str | None) -> str:
    """A text such as `3 parked runs of function ship`."""
    nouns = ("run", "job") if action == "erase" and not phase else ("run",)
    noun = " or ".join(noun if count == 1 else f"{noun}s" for noun in nouns)
    text = f"{count} {phase} {noun}" if phase else f"{count} {noun}"
    return f"{text} of function {function}" if function else text


def _say_skipped(skipped: dict[str, int]) -> None:
    for why, count in skipped.items():
        output.note(output.plain(f"unchanged, because {why}: {count}"))


def say_effects(effects: Effects) -> None:
    """Print what follows from a change."""
    for effect, counts in effects.items():
        names = [
            name if (effect, count) == (LEFT_RUNNING, 1) else f"{count} {name}"
            for name, count in Counter(counts).most_common(_NAMED_MAX)
        ]
        more = f", and {len(counts) - _NAMED_MAX} more" if len(counts) > _NAMED_MAX else ""
        output.note(output.plain(f"{effect}: {', '.join(names)}{more}"))
    if effects.keys() & {DONE_AGAIN, LEFT_RUNNING}:
        output.note(
            "if their arguments change, as by a new app.uuid(), steps get another key, and starts "
            "and messages are repeated"
        )
