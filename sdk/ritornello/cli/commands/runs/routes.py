"""The server's HTTP routes for functions and runs, for the commands."""

import secrets
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, TypeVar
from urllib.parse import quote

import click
import msgspec
from msgspec import Raw, Struct

from ritornello import errors
from ritornello.cli import output
from ritornello.cli.commands.sessions import target_of
from ritornello.core.rest import Ask
from ritornello.functions.views import RunView, StepView
from ritornello.names import theme_name
from ritornello.sync import Client
from ritornello.sync.front import run

T = TypeVar("T")

_ONLY_IN_HISTORY = ("end", "args", "kwargs", "args_reference", "result", "result_reference")


class OldServerError(errors.RitornelloError):
    """The node has no routes for functions and runs."""


class NoHistoryError(errors.RequestError):
    """The cluster has not reached the level that keeps ended runs."""


# The error of the client that has the right exit status for each code.
_ERRORS: Mapping[str, type[errors.RequestError]] = {
    "run_not_found": errors.SessionNotFound,
    "function_not_found": errors.SessionNotFound,
    "run_ended": errors.WrongPhase,
    "arguments_mismatch": errors.BadRequest,
    "undo_unknown": errors.BadRequest,
    "no_history": NoHistoryError,
}


class Run(Struct, kw_only=True):
    """The fields of a run that the commands read. Values stay JSON, so that no digit is lost."""

    id: str
    function: str
    phase: Any  # also those of rounds, which `RunView` does not name
    summary: str
    created_ms: int | None = None
    ended_ms: int | None = None
    end: str | None = None
    key: str | None = None
    failures: int = 0
    error: str = ""
    trace: str = ""
    failed_step: str = ""
    worker: str = ""
    result: Raw = Raw()
    result_reference: Raw = Raw()
    has_details: bool = True
    created: bool = True
    note: str = ""


class _Step(Struct):
    value: Raw = Raw(b"null")
    value_reference: Raw = Raw()


def call(
    client: Client,
    path: str,
    kind: type[T],
    query: Mapping[str, str] | None = None,
    *,
    body: bytes | None = None,
    wait_s: float = 0,
) -> T:
    """Send a GET, or a POST if there is a body. Retries are safe. Raises `RitornelloError`."""
    key = "" if body is None else secrets.token_hex(16)
    ask = Ask("POST" if key else "GET", path, query, body=body, idempotency_key=key, is_json=True)
    timeout_s = click.get_current_context().obj.timeout_s + wait_s
    try:
        return run(client._rest(ask, kind, timeout_s))  # noqa: SLF001 - of this package
    except errors.RequestError as error:
        if error.code == "not_found":
            detail = "the server is too old for this command: upgrade it to a release after 0.6.0"
            raise OldServerError(detail) from error
        if error.code not in _ERRORS:
            raise
        raise _ERRORS[error.code](error.fields) from error


def parsed(answer: Raw, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(answer, type=kind)
    except msgspec.DecodeError as error:
        raise errors.ProtocolError(f"cannot decode an answer: {error}") from error


def in_one_line(value: Raw) -> Raw:
    """Values are JSON as their sender wrote it, so they may have line breaks."""
    return Raw(msgspec.json.format(bytes(value), indent=-1))


def listed(client: Client, path: str, name: str, query: Mapping[str, str]) -> Iterator[Raw]:
    """The items of all pages of a list. Says on standard error what the history lacks."""
    told: set[str] = set()
    while True:
        page = call(client, path, dict[str, Raw], query)
        if "note" in page and "cursor" not in query:
            output.note(f"ritornello: {output.plain(parsed(page['note'], str))}")
        for gap in parsed(page.get("gaps", Raw(b"[]")), list[dict[str, int | None]]):
            times = f"{output.moment(gap['from_ms'])} to {output.moment(gap['to_ms'])}"
            if times not in told:
                told.add(times)
                output.note(f"ritornello: this node's history lacks runs that ended from {times}")
        yield from parsed(page[name], list[Raw])
        cursor = msgspec.json.decode(page["cursor"])
        if cursor is None:
            return
        query = {**query, "cursor": cursor}


def segment(text: str) -> str:
    """Encode a part of a path."""
    if text in {"", ".", ".."}:  # these would lead to another path
        raise click.UsageError(f"{text!r} is not a valid name")
    return quote(text, safe="")


def find(client: Client, name: str) -> str:
    """The id of a run, from its ID or FUNCTION/KEY. Keys stay out of paths: proxies change them."""
    target = target_of(name)
    if not isinstance(target, tuple):
        return name
    try:
        return client.get(target).id
    except errors.SessionNotFound:
        function = theme_name(int(target[0])) or str(target[0])
        query = {"ended": "true", "function": function, "key": target[1], "limit": "1"}
        with suppress(NoHistoryError):
            for one in listed(client, "/v1/runs", "runs", query):
                return parsed(one, Run).id
        raise


def remembered(
    client: Client, id: str, end: str | None = None
) -> tuple[RunView, list[StepView], dict[str, Raw]]:
    """Read an ended run in the form of an open one. The last item has its further fields."""
    path = f"/v1/runs/{segment(id)}"
    answer = call(client, path, Raw, {} if end is None else {"end": end})
    found, fields = parsed(answer, Run), parsed(answer, dict[str, Raw])
    query = {"limit": "1000"} | ({} if found.end is None else {"end": found.end})
    steps = [_step(one) for one in listed(client, f"{path}/steps", "steps", query)]
    if found.end is not None and not found.has_details:
        output.note("ritornello: the history does not have the arguments and steps of this run")
    status = RunView(
        id=found.id,
        key=found.key,
        phase=found.phase,
        summary=found.summary,
        failures=found.failures,
        error=found.error,
        trace=found.trace,
        failed_step=found.failed_step,
        worker=found.worker,
    )
    more = {name: in_one_line(fields[name]) for name in _ONLY_IN_HISTORY if name in fields}
    return status, steps, more


def _step(answer: Raw) -> StepView:
    step, fields = parsed(answer, _Step), parsed(answer, dict[str, Raw])
    names = fields.keys() & set(StepView.__struct_fields__) - {"value"}
    given = {name: msgspec.json.decode(fields[name]) for name in names}
    return StepView(**given, value=in_one_line(step.value_reference or step.value))
