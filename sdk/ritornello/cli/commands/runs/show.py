"""Commands that show a run, and follow its output."""

from contextlib import suppress

import click
import msgspec
from msgspec import UNSET, Raw

from ritornello.cli import output
from ritornello.cli.commands.runs.calls import end_option, own_secrets
from ritornello.cli.global_options import utf8
from ritornello.cli.routes import about, in_one_line, tell, with_routes
from ritornello.functions.backend.routes import Answer, Routes, path_of, status_in
from ritornello.functions.backend.unsealing import Unsealer
from ritornello.functions.values.sealing import HIDDEN
from ritornello.functions.views import RunView, StepView
from ritornello.models import Ended, Missed, SessionView
from ritornello.runs.records import call_of
from ritornello.runs.tasks import is_queue
from ritornello.runs.values import is_sealed
from ritornello.sessions.blocking_methods import iterated
from ritornello.sessions.bridge import run

_SHOWN_BYTES = 200  # results are cut to this size in a table
_ONLY_IN_HISTORY = ("end", "args", "kwargs", "args_reference", "result", "result_reference")


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@end_option
@with_routes
def show(routes: Routes, *, name: str, end: str | None, is_json: bool) -> None:
    """Show a run's waits, timeline, arguments and last traceback.

    An ended run is read from the history, with its result.

    \b
    Example:
      ritornello runs show ship/order-1
    """
    with about(routes, name) as id:
        if end is None:
            view, ended = run(routes.read(id))
        else:
            view = None
            ended = run(routes.get(path_of(id), Answer, {"end": end}))

        # The values of a sealed run are decrypted with the secrets in the environment.
        function = ended.function if ended else view.theme_name if view else ""
        opener = Unsealer(own_secrets(), function)
        opened = view and opener.session(view)
        status = status_in(opened, ended and opener.answer(ended))
        steps = [*map(opener.step, run(routes.steps(view, ended)))]
    if opener.error is not None:
        tell(opener.error.detail)

    details = _arguments(opened) if ended is None else _history_details(ended)
    if is_json:
        output.say_json({**msgspec.structs.asdict(status), "steps": steps, **details})
        return

    if is_queue(function):
        details = _unwrap_task(details)
    _print_run(status, steps, details, is_open=ended is None)


def _print_run(
    status: RunView, steps: list[StepView], details: dict[str, Raw], *, is_open: bool
) -> None:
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
        _print_steps(steps)
    if status.messages:
        rows = [(message.number, message.name, _short(message.data)) for message in status.messages]
        output.table(("message", "name", "not received yet"), rows)

    # Scripts rely on the lines of standard output. So without a terminal, an open run's arguments
    # and the line "cancelled by" go to standard error.
    if details:
        values = ((field, _short(bytes(details[field]))) for field in details if field != "end")
        if is_open and not output.is_terminal():
            output.note("\n".join("\t".join(map(output.plain, row)) for row in values))
        else:
            output.table(("field", "value"), values)

    if status.cancelled_by:
        write = output.say if output.is_terminal() else output.note
        write(f"cancelled by {output.plain(status.cancelled_by)}")
    for warning in status.warnings:
        output.say(f"warning: {output.plain(warning)}")
    for line in status.trace.splitlines():
        output.say(output.plain(line))


def _arguments(view: SessionView | None) -> dict[str, Raw]:
    """The arguments of an open run."""
    if view is None or view.phase == "done":
        return {}
    call = call_of(view.chunks[0])
    if call is None:
        return {}
    if isinstance(call.args, str):
        return _as_json({"args_reference": call.args})
    return _as_json({"args": call.args, "kwargs": call.kwargs})


def _history_details(ended: Answer) -> dict[str, Raw]:
    """The fields of an ended run that only the history has."""
    if not ended.end:
        return {}
    if not ended.has_details:
        tell("the history does not have the arguments and steps of this run")
    return _as_json({name: getattr(ended, name) for name in _ONLY_IN_HISTORY})


def _as_json(values: dict[str, object]) -> dict[str, Raw]:
    return {
        name: in_one_line(Raw(msgspec.json.encode(HIDDEN if is_sealed(value) else value)))
        for name, value in values.items()
        if value is not UNSET
    }


def _unwrap_task(values: dict[str, Raw]) -> dict[str, Raw]:
    """A task's own call and result, without the records that they are stored in."""
    with suppress(KeyError, msgspec.ValidationError):  # not kept, or not a task
        (call,) = msgspec.json.decode(values["args"], type=tuple[dict[str, Raw]])
        values = values | {name: call[name] for name in ("args", "kwargs", "task")}
        values["result"] = msgspec.json.decode(values["result"], type=dict[str, Raw])["value"]
    return values


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@with_routes
def follow(routes: Routes, *, name: str, is_json: bool) -> None:
    """Stream a run's live output.

    The command ends when the run returns, or is parked or removed.

    Text is printed unchanged, and other values as JSON lines. A note goes to standard error if
    chunks are missing, or if the run has ended without a result. With --json, each line is
    {"chunk": ...} or {"missed": ...}.

    \b
    Example:
      ritornello runs follow ship/order-1
    """
    output.when_unread()
    is_mid_line = False
    with about(routes, name) as id:
        for chunk in iterated(routes.client.follow(id, ended=True)):
            if isinstance(chunk, Ended):
                if chunk.how != "done":
                    output.note(f"ritornello: the run is {chunk.how}")
            elif is_json:
                is_missed = isinstance(chunk, Missed)
                output.say_json({"missed": chunk.count} if is_missed else {"chunk": chunk})
            elif isinstance(chunk, Missed):
                output.note(f"ritornello: {chunk}")
            elif chunk != "":
                # Text may end in the middle of a line, but a JSON value gets a line of its own.
                text = chunk
                if not isinstance(chunk, str):
                    text = "\n" * is_mid_line + msgspec.json.encode(chunk).decode() + "\n"
                output.write(text)
                is_mid_line = not text.endswith("\n")
    output.write("\n" * is_mid_line)


def _print_steps(steps: list[StepView]) -> None:
    columns = ("step", "kind", "name", "began", "took", "worker", "result")
    # Only a terminal gets the column "cluster", because scripts expect the result last.
    if output.is_terminal() and any(step.cluster for step in steps):
        output.table((*columns, "cluster"), ((*_row(step), step.cluster or None) for step in steps))
    else:
        output.table(columns, map(_row, steps))


def _row(step: StepView) -> tuple[object, ...]:
    if step.error:
        outcome = step.error
    elif step.is_left_out:
        outcome = "left out: too large to keep"
    elif step.message is not None:
        outcome = f"message {step.message}: {_short(msgspec.json.encode(step.value))}"
    elif not step.is_over:
        outcome = f"until {output.moment(step.until_ms)}" if step.until_ms else "no result yet"
    elif step.kind == "message":
        outcome = "no message in time"
    elif step.kind not in {"sleep", "patch"}:
        outcome = _short(msgspec.json.encode(step.value))
    else:
        outcome = ""

    return (
        step.number,
        step.kind,
        step.label or step.name or None,
        output.moment(step.begun_ms),
        output.duration(step.took_ms),
        step.worker or None,
        outcome or None,
    )


def _short(data: bytes) -> str:
    return output.text_of(data[:_SHOWN_BYTES])
