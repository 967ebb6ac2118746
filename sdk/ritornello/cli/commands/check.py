"""Checks whether open runs can continue with the current code."""

import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

import click
import msgspec

from ritornello import Client, sync
from ritornello.app.base import AppBase
from ritornello.cli import output
from ritornello.cli.app_loader import BrokenModuleError, find
from ritornello.cli.global_options import GlobalOptions
from ritornello.cli.processes.stopping import tell
from ritornello.cli.secrets_check import Problem, SecretsCheck
from ritornello.cli.unreachable import warn_if_unreachable
from ritornello.common.names import theme_number
from ritornello.functions.backend.other_runs import read_all
from ritornello.functions.definition import Definition
from ritornello.functions.replay_check import Checker, Obstacle
from ritornello.limits import pages_of
from ritornello.models import Phase, SessionView, ThemeView
from ritornello.runs.records import Call
from ritornello.runs.tasks import task_of
from ritornello.sessions.bridge import run

_OPEN: tuple[Phase, ...] = ("stored", "ready", "active")
_PARKED: tuple[Phase, ...] = ("parked",)
_PAGE_RUNS = 250  # number of runs that are read and checked at a time
_PAGE_BYTES = 16 << 20  # maximum total size of runs that are read at a time

Check = Callable[[Sequence[SessionView]], list[Obstacle | None]]


class Checked(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking a function's parked runs, or its other open runs."""

    function: str
    is_parked: bool
    runs: int
    left_out: int  # number of older runs that were not checked
    problems: list[Problem]


@click.command()
@click.argument("name", metavar="MODULE[:APP]")
@click.option(
    "--function",
    "--theme",
    "functions",
    multiple=True,
    metavar="NAME",
    help="Check only this function, for example if apps share the cluster. Can be repeated.",
)
@click.option(
    "--most",
    type=click.IntRange(min=1),
    default=1000,
    help="Maximum number of runs to check per function or task, newest first.",
)
@click.option(
    "--secrets",
    "only_secrets",
    is_flag=True,
    help="Check instead that no run, result or outbox row needs a secret that the app lacks. "
    "Reads all of them, regardless of --most.",
)
@click.pass_obj
def check(
    global_options: GlobalOptions,
    *,
    name: str,
    functions: tuple[str, ...],
    most: int,
    only_secrets: bool,
) -> int:
    """Check that open runs are compatible with the current code.

    Each run is replayed from its recorded results, up to the first new step. No step is executed,
    and nothing changes in the cluster. MODULE contains the app, and APP is its name, as in
    `ritornello run`.

    Handlers are not checked. The exit status is 1 if a run cannot continue.

    \b
    Examples:
      ritornello check shop:app
      ritornello check shop:app --function ship --most 50
      ritornello check shop:app --secrets
    """
    with contextlib.redirect_stdout(sys.stderr):  # the program's own output goes to stderr
        try:
            name, app = find(name)
        except BrokenModuleError as error:
            tell(error.story.rstrip())
            raise

    definitions = {definition.name: definition for definition in app._definitions}
    _check_names(name, app, functions)
    if functions:
        functions = tuple(function for function in functions if function in definitions)
        if not functions:
            return 0

    with _client(app, global_options) as client:
        secrets = SecretsCheck(app, client)
        if only_secrets:
            secret_ids = ", ".join(secret.id for secret in app._parts.secrets.all)
            output.note(f"the ids of this app's secrets, in their order: {secret_ids or 'none'}")
            return _check_secrets(secrets, functions, is_json=global_options.is_json)

        checks = {
            function: _check_with_code(definitions[function], secrets)
            for function in functions or definitions
        }
        if not functions:
            # The cluster may have open runs of a function that the app lacks, as after a rename.
            running = (_open_function(client, theme) for theme in client.themes())
            checks |= {
                function: _check_without_code(name)
                for function in running
                if function and function not in definitions
            }
        return _check_functions(client, checks, most, is_json=global_options.is_json)


def _check_names(name: str, app: AppBase, chosen: Sequence[str]) -> None:
    """Refuse unknown names, and say which of the chosen ones are handlers."""
    known_names = [definition.name for definition in app._parts.work]
    for function in chosen:
        if function not in known_names:
            raise click.UsageError(
                f"{name} has no function {function}; it has {', '.join(known_names)}"
            )

    handler_names = [handler.name for handler in app._parts.handlers.values()]
    if themes := ", ".join(theme for theme in handler_names if not chosen or theme in chosen):
        output.note(f"handlers are not checked, because they have no replay: {themes}")


def _check_functions(
    client: sync.Client, checks: dict[str, Check], most: int, *, is_json: bool
) -> int:
    """Check the runs of each function, and print the results. Returns the exit status."""
    has_passed = True
    for function, check in checks.items():
        for phases in (_OPEN, _PARKED):
            checked = _check_runs(client, function, phases, most, check)
            if any(problem.is_certain for problem in checked.problems):
                has_passed = False
            if is_json:
                output.say_json(checked)
            elif checked.runs or phases is _OPEN:
                _print_checked(checked)
    return 0 if has_passed else 1


def _client(app: AppBase, global_options: GlobalOptions) -> sync.Client:
    """A client for the cluster that the app uses."""
    cluster = global_options.cluster()
    urls = app._join(cluster.urls, global_options.token(cluster), cluster.tls())
    global_options.warn_if_ignored(urls)
    warn_if_unreachable(urls, global_options.timeout_s)
    options = replace(app._parts.options, timeout_s=global_options.timeout_s)
    return sync.Client(urls, token=app._parts.token, tls=app._parts.tls, options=options)


def _check_secrets(secrets: SecretsCheck, functions: Sequence[str], *, is_json: bool) -> int:
    """Print the data that needs a missing secret. Returns the exit status.

    Unreadable data fails the check too, because a destroyed secret never comes back.
    """
    has_passed = True
    for searched in secrets.search(functions):
        has_passed = has_passed and not searched.problems
        if is_json:
            output.say_json(searched)
            continue

        certain_count = sum(problem.is_certain for problem in searched.problems)
        parts = [
            f"{searched.read:,} read",
            _format_count(certain_count, "needs a missing secret", "need a missing secret"),
            _format_count(len(searched.problems) - certain_count, "unknown", "unknown"),
        ]
        output.say(f"{output.plain(searched.name)}: {', '.join(filter(None, parts))}")
        _print_problems(searched.problems)
    return 0 if has_passed else 1


def _check_with_code(definition: Definition, secrets: SecretsCheck) -> Check:
    checker = Checker(definition)

    def complete(view: SessionView, obstacle: Obstacle | None) -> Obstacle | None:
        """Also check the secrets of published values and unread messages, which a replay skips."""
        if obstacle is not None and obstacle.is_certain:
            return obstacle
        problem = run(secrets.problem_of(definition.name, view))
        if problem is None or not (problem.is_certain or definition.is_sealed):
            return obstacle
        return Obstacle(problem.why, problem.is_certain)

    return lambda runs: [*map(complete, runs, checker.check(runs))]


def _check_without_code(app: str) -> Check:
    why = (
        f"{app} has no such function: if it was renamed, set its old name with function(name=...); "
        "if it belongs to another app, choose the functions of this one with --function"
    )
    missing = Obstacle(why, is_certain=True)
    ending = Obstacle(f"{app} has no such function, so its schedule ends unless another app has it")
    return lambda runs: [ending if _is_only_planned(view) else missing for view in runs]


def _is_only_planned(view: SessionView) -> bool:
    """Whether a run is the next round of a schedule, and has no work that could be lost."""
    if view.phase not in {"stored", "ready"} or len(view.chunks) != 1 or view.messages:
        return False
    with contextlib.suppress(ValueError):  # the session is not a run
        call = msgspec.json.decode(view.chunks[0], type=Call)
        return call.at is not None and not (call.restarted or call.by_hand)
    return False


class _RunEntry(NamedTuple):
    created_ms: int
    id: str
    size_bytes: int
    task: str  # empty unless the run is a task of a queue


def _open_function(client: sync.Client, theme: ThemeView) -> str | None:
    """The function that a theme's open runs belong to. None if its sessions are not runs."""
    for phase in (*_OPEN, *_PARKED):
        if not getattr(theme, phase):
            continue
        for session in client.list(theme.theme, phase=phase):
            if views := _read(client, [session.id]):
                return _function_of(views[0])
    return None


def _check_runs(
    client: sync.Client, function: str, phases: Sequence[Phase], most: int, check: Check
) -> Checked:
    """Check the newest runs of a function in the given phases."""
    with (
        contextlib.redirect_stdout(sys.stderr),
        output.errors.status(f"{function}: listing its runs", spinner="line") as status,
    ):
        entries = {
            _RunEntry(
                session.created_ms, session.id, session.size_bytes, task_of(function, session.group)
            )
            for phase in phases
            for session in client.list(function, phase=phase)
        }
        newest = _newest(entries, most)

        count = 0
        problems: list[Problem] = []
        for page in pages_of(newest, lambda entry: entry.size_bytes, _PAGE_RUNS, _PAGE_BYTES):
            status.update(f"{function}: {count:,} of {len(newest):,} runs checked")
            runs = _read(client, [entry.id for entry in page])
            count += len(runs)
            for view, obstacle in zip(runs, check(runs), strict=True):
                if obstacle is not None:
                    problem = Problem(
                        id=view.id, key=view.key, is_certain=obstacle.is_certain, why=obstacle.why
                    )
                    problems.append(problem)

    return Checked(
        function=function,
        is_parked=phases is _PARKED,
        runs=count,
        left_out=len(entries) - len(newest),
        problems=problems,
    )


def _newest(entries: Iterable[_RunEntry], most: int) -> list[_RunEntry]:
    """The newest runs of each task. Otherwise a busy task would hide a renamed task."""
    counts: Counter[str] = Counter()
    newest = []
    for entry in sorted(entries, key=lambda run: (run.created_ms, int(run.id, 16)), reverse=True):
        counts[entry.task] += 1
        if counts[entry.task] <= most:
            newest.append(entry)
    return newest


def _read(client: sync.Client, ids: Sequence[str]) -> list[SessionView]:
    """Read runs concurrently. Those that have ended meanwhile are left out."""
    reader = Client._beside(client, blocks=True)
    views = run(read_all([(reader, id) for id in ids]))
    return [view for view in views if view is not None and view.phase != "done"]


def _function_of(view: SessionView) -> str | None:
    """The function of a run. None if the session is not a run."""
    with contextlib.suppress(IndexError, ValueError):  # ValueError: invalid JSON or theme name
        function = msgspec.json.decode(view.chunks[0], type=Call).function
        if theme_number(function) == view.theme:
            return function
    return None


def _print_checked(checked: Checked) -> None:
    """Print how many runs can continue, and why the others cannot."""
    certain_count = sum(problem.is_certain for problem in checked.problems)
    kind = "parked" if checked.is_parked else "open"
    parts = [
        _format_count(checked.runs, f"{kind} run", f"{kind} runs") or f"no {kind} runs",
        _format_count(checked.runs - len(checked.problems), "goes on", "go on"),
        _format_count(certain_count, "does not", "do not"),
        _format_count(len(checked.problems) - certain_count, "unknown", "unknown"),
    ]
    output.say(f"{output.plain(checked.function)}: {', '.join(filter(None, parts))}")

    if checked.left_out:
        older = _format_count(checked.left_out, "older run was", "older runs were")
        output.say(f"  {older} not checked: see --most")
    _print_problems(checked.problems)


def _print_problems(problems: list[Problem]) -> None:
    by_reason: dict[str, list[Problem]] = {}
    for problem in sorted(problems, key=lambda problem: not problem.is_certain):
        why = problem.why if problem.is_certain else f"unknown: {problem.why}"
        by_reason.setdefault(why, []).append(problem)

    for why, alike in by_reason.items():
        more = f" and {len(alike) - 1:,} more" if len(alike) > 1 else ""
        first = alike[0].key or alike[0].id
        output.say(f"  {output.plain(first)}{more}  {output.plain(why)}")


def _format_count(count: int, singular: str, plural: str) -> str:
    return f"{count:,} {singular if count == 1 else plural}" if count else ""
