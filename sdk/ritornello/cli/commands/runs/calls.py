"""Commands for callers of functions: start a run, wait for it, and send it a message."""

import time
from contextlib import suppress
from math import inf
from typing import Any

import click
import msgspec
from msgspec import Raw
from msgspec.structs import asdict

from ritornello import errors
from ritornello import fields as build
from ritornello.cli import output
from ritornello.cli.commands.runs.values import arguments_of, message_in, value_of
from ritornello.cli.global_options import Seconds, function_name, say_done, utf8
from ritornello.cli.piped import note_unread_input
from ritornello.cli.routes import about, in_one_line, tell, with_routes
from ritornello.functions.backend.routes import (
    Answer,
    Routes,
    parsed,
    path_of,
    segment,
)
from ritornello.functions.calling.repeats import check_repeat, input_checksum
from ritornello.functions.values.sealing import Seal
from ritornello.functions.values.secrets import Secrets
from ritornello.runs.groups import setting_for_groups
from ritornello.runs.records import Call
from ritornello.runs.values import is_sealed
from ritornello.sessions.bridge import run

_POLL_S = 5.0  # the client gives up on a node that is silent for 8 s

# Exit statuses
_FAILED = 1
_NOT_NOW = 4

end_option = click.option(
    "--end",
    callback=utf8,
    help="An earlier round of a schedule or a restarted run: its `end` in `runs list`.",
)


def own_secrets() -> Secrets:
    """The secrets in the environment."""
    try:
        return Secrets()
    except (ImportError, ValueError) as error:
        raise click.UsageError(str(error)) from error


@click.command()
@click.argument("function", callback=function_name)
@click.argument("words", metavar="[VALUE]...", nargs=-1)
@click.option(
    "-a",
    "--arg",
    "keywords",
    metavar="NAME=VALUE",
    multiple=True,
    help="A keyword argument. Can be repeated.",
)
@click.option(
    "--key",
    callback=utf8,
    help="A deduplication key: start nothing if a run of the function has it.",
)
@click.option(
    "--on-conflict",
    type=click.Choice(["compare", "return_existing"]),
    help="If the key's run is parked or differs: fail (compare, the default), or use that run.",
)
@click.option("--group", callback=utf8, help="The run's group, such as a customer.")
@click.option("--priority", type=click.IntRange(0, 65_535), help="Lower numbers run first.")
@click.option("--after", type=Seconds(min=0), help="Delay until the run begins, or a date.")
@click.option(
    "--wait",
    "wait_s",
    type=Seconds(min=0),
    help="Wait this long for the result, and print it like `runs result`.",
)
@click.option(
    "--no-check", is_flag=True, help="Start even if the arguments match no worker's signature."
)
@with_routes
def start(
    routes: Routes,
    *,
    function: str,
    words: tuple[str, ...],
    keywords: tuple[str, ...],
    wait_s: float | None,
    no_check: bool,
    is_json: bool,
    **options: object,
) -> None:
    """Start a run of FUNCTION, and print its id.

    Values are parsed as JSON if possible, and otherwise read as text. For a `str` parameter, a
    value such as 12345 stays text. Put -- before values that begin with a dash.

    \b
    Examples:
      ritornello runs start ship 'Main Street 1' --key order-1
      ritornello runs start ship 'Main Street 1' --arg express=true --wait 20
    """
    path = f"/v1/functions/{function}"
    declaration: dict[str, Any] = {}
    with suppress(errors.SessionNotFound):
        declaration = run(routes.get(path, dict[str, Any]))["declaration"]

    fields = arguments_of(words, keywords, declaration)
    fields |= {name: value for name, value in options.items() if value is not None}
    if no_check:
        fields["check"] = False

    if declaration.get("sealed"):
        answer = _start_sealed(routes, function, fields)
    else:
        answer = run(routes.post(f"{path}/runs", Raw, msgspec.json.encode(fields)))

    started = parsed(answer, Answer)
    if started.note:
        tell(started.note)
    if wait_s is not None:
        if not started.created:
            tell(f"run {started.id} has this key already")
        _say_result(routes, started.id, None, wait_s, is_json=is_json)
    elif is_json:
        output.say_json(in_one_line(answer))
    else:
        output.say(started.id if started.created else f"{started.id}\talready exists")


def _start_sealed(routes: Routes, function: str, fields: dict[str, Any]) -> Raw:
    """Start a run with encrypted arguments. The server cannot read or check them."""
    key = fields.get("key")
    group = fields.get("group")
    setting = setting_for_groups(asdict(run(routes.client.theme(function)).policy).get)
    if not group and setting:
        raise click.UsageError(f"{function} has {setting}, so each run needs a --group")

    seal = Seal(own_secrets().first(function), function)
    call = Call(function, fields["args"], fields["kwargs"])
    chunk = msgspec.json.encode(seal.call(call))
    options = {"after": fields.get("after", 0), "priority": fields.get("priority"), "group": group}
    options["on_conflict"] = "reject" if key is None else "return_existing"
    options["checksum"] = input_checksum(key, call, seal)
    session = run(routes.client._once(build.new(function, chunk, key=key, **options), None))
    if not session.created and fields.get("on_conflict") != "return_existing":
        view = run(routes.client.get(session.id))
        run(check_repeat(routes.client, view, function, call, own_secrets()))

    answer = run(routes.get(path_of(session.id), dict[str, Raw]))
    return Raw(msgspec.json.encode(answer | {"created": session.created}))


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@click.option("--wait", "wait_s", type=Seconds(min=0), help="Wait at most this long.")
@end_option
@with_routes
def result(
    routes: Routes, *, name: str, wait_s: float | None, end: str | None, is_json: bool
) -> None:
    """Wait until a run has returned, and print its result.

    Text is printed unchanged, and other values as JSON. With --json, the whole run is printed, even
    if it has no result. The exit status is 4 if the run is parked or still open, and 1 if it has
    ended without a result.

    \b
    Examples:
      ritornello runs result ship/order-1
      ritornello runs result ship/order-1 --wait 20
    """
    with about(routes, name) as id:
        _say_result(routes, id, end, inf if wait_s is None else wait_s, is_json=is_json)


def _say_result(routes: Routes, id: str, end: str | None, wait_s: float, *, is_json: bool) -> None:
    end_s = time.monotonic() + wait_s
    last_error = ""
    while True:
        poll_s = min(max(end_s - time.monotonic(), 0), _POLL_S)
        query = {"wait": f"{poll_s:.3f}"} if end is None else {"end": end}
        answer = run(routes.get(path_of(id), Raw, query, poll_s))
        state = parsed(answer, Answer)
        if state.ended_ms or state.phase == "parked" or time.monotonic() >= end_s:
            break
        # Report each new error while waiting, because the retries can take hours.
        if state.phase == "failing" and state.error and state.error != last_error:
            last_error = state.error
            tell(f"still waiting: {state.summary}")

    if is_sealed(state.result_reference):
        state.result = Raw(
            own_secrets().open(state.function, "result", str(state.result_reference))
        )
        answer = Raw(msgspec.json.encode(parsed(answer, dict[str, Raw]) | {"result": state.result}))

    if is_json:
        output.say_json(in_one_line(answer))
    elif state.result and bytes(state.result).startswith(b'"'):
        text = parsed(state.result, str)
        output.write(text if text.endswith("\n") else text + "\n")
    elif state.result:
        output.say_json(in_one_line(state.result))

    if not state.result:
        tell(f"run {state.id}: {_why_no_result(state)}")
        click.get_current_context().exit(_FAILED if state.ended_ms else _NOT_NOW)


def _why_no_result(state: Answer) -> str:
    if state.result_reference:
        return "its result is a large value: read it with the Python client, from your store"
    if state.phase == "returned":
        return "it has returned, but its result is no longer kept"
    return f"no result: {state.summary}"


@click.command()
@click.argument("name", metavar="RUN", callback=utf8)
@click.argument("message", metavar="NAME", callback=utf8)
@click.argument("word", metavar="[VALUE]", required=False)
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, allow_dash=True),
    help="A file with the value, or with binary data; - is standard input.",
)
@with_routes
def send(
    routes: Routes, *, name: str, message: str, word: str | None, file: str | None, is_json: bool
) -> None:
    """Send a message to a run, for its `app.receive(NAME)`.

    The value is parsed as JSON if possible, and otherwise read as text. It defaults to true.
    Malformed JSON is rejected.

    \b
    Examples:
      ritornello runs send ship/order-1 paid '{"cents": 900}'
      ritornello runs send ship/order-1 paid --file payment.json
    """
    if file is None:
        if word in {None, "-"}:
            note_unread_input()
        body = bytes(value_of("true" if word is None else word))
    elif word is None:
        body = message_in(file)
    else:
        raise click.UsageError("give a VALUE or --file, not both")

    with about(routes, name) as id:
        body = _message_for(routes, id, body)
        path = f"{path_of(id)}/messages/{segment(message)}"
        answer = run(routes.post(path, dict[str, Any], body))

    if is_json:
        output.say_json({"session": name, "done": "sent", **answer})
    else:
        say_done(name, "sent", is_json=False)


def _message_for(routes: Routes, id: str, body: bytes) -> bytes:
    """The body to send to a run. It is encrypted if the run is sealed."""
    state = run(routes.get(path_of(id), Answer))
    if state.ended_ms:
        # The run may have been sealed, so send no data. The server refuses the message, and says
        # why.
        return b""
    if not is_sealed(state.args_reference):
        return body
    seal = Seal(own_secrets().of(state.function, str(state.args_reference)), state.function)
    return seal.value("message", body or b"true").encode()
