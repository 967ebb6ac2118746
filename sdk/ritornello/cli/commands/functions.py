"""The command that shows the functions that workers have declared."""

from typing import Any

import click

from ritornello.cli import output
from ritornello.cli.global_options import function_name
from ritornello.cli.routes import tell, with_routes
from ritornello.functions.backend.routes import Routes, parsed
from ritornello.sessions.blocking_methods import iterated
from ritornello.sessions.bridge import run

_COUNTS = ("ready", "active", "stored", "parked")
_COLUMNS = ("function", "workers", *_COUNTS, "schedule", "next", "status")
_STARS = {"args": "*", "kwargs": "**"}


@click.command()
@click.argument("name", metavar="[FUNCTION]", required=False, callback=function_name)
@with_routes
def functions(routes: Routes, *, name: str | None, is_json: bool) -> None:
    """List the declared durable functions, or show one.

    Workers declare their functions (workflows). A single function is shown with its parameters and
    workers.

    \b
    Examples:
      ritornello functions
      ritornello functions ship
    """
    if name is None:
        answers = iterated(routes.listed("/v1/functions", "functions", {}))
        declared = [parsed(answer, dict) for answer in answers]
    else:
        declared = [run(routes.get(f"/v1/functions/{name}", dict))]

    if not declared and not is_json:
        tell("no worker has declared a function; start one with `ritornello run`")
        tell(
            "for handlers, `ritornello themes` shows the work, and `ritornello status` the workers"
        )
        return
    output.listing(_COLUMNS, _row, declared, is_json=is_json)
    if name is not None and not is_json:
        _say_details(declared[0])


def _row(function: dict[str, Any]) -> tuple[object, ...]:
    schedule = function["schedule"] or {}
    problems = (
        ("paused", function["paused"]),
        ("no worker", not function["worker_count"]),
        ("schedule cancelled", schedule.get("removed_by") == "cancel"),
        (f"schedule fails: {schedule.get('error')}", schedule.get("failing")),
    )
    status = ", ".join(text for text, applies in problems if applies)
    return (
        function["name"],
        function["worker_count"],
        *(function["counts"][phase] for phase in _COUNTS),
        _times(schedule.get("schedule")),
        output.moment(schedule.get("at_ms")),
        status or None,
    )


def _times(schedule: dict[str, Any] | None) -> str | None:
    if schedule is None:
        return None
    if schedule.get("cron"):
        return f"{schedule['cron']} {schedule.get('zone') or 'UTC'}"
    return f"every {output.duration(schedule['every_ms'])}"


def _say_details(function: dict[str, Any]) -> None:
    declaration = function["declaration"]
    parameters = ", ".join(map(_parameter, declaration["parameters"]))
    rows = {
        "call": f"{function['name']}({parameters})",
        "doc": declaration["doc"] or None,
        "attempts": declaration["attempts"],
        "keep": output.duration(declaration["keep_ms"]),
        "history": function["history"],
    }
    output.table(("field", "value"), rows.items())

    workers = [
        (
            worker["name"],
            worker["release"],
            f"{worker['active']} of {worker['slots']}",
            output.moment(worker["seen_ms"]),
            "current" if worker["functions"][function["name"]] == function["hash"] else "other",
        )
        for worker in function["workers"]
    ]
    if workers:
        output.table(("worker", "release", "busy", "seen", "declaration"), workers)


def _parameter(parameter: dict[str, Any]) -> str:
    name: str = parameter["name"]
    if parameter["kind"] in _STARS:
        return _STARS[parameter["kind"]] + name
    return name if parameter["required"] else f"{name}=..."
