"""Commands that show and change sessions."""

import contextlib
import json
import sys
from collections.abc import Iterator
from functools import partial
from itertools import islice

import click

from ritornello.cli import output
from ritornello.cli.calling import THEME, Seconds, confirm, say_done, say_one, utf8, with_client
from ritornello.cli.parked import (
    Parked,
    SessionFilter,
    choose_target,
    filters,
    list_matching,
    of_theme,
)
from ritornello.errors import (
    BadRequest,
    RequestError,
    RevisionMismatch,
    RitornelloError,
    SessionNotFound,
    TxnAborted,
    WrongPhase,
)
from ritornello.fields import Target, is_theme, theme_of
from ritornello.front import run
from ritornello.models import Phase, SessionView
from ritornello.runs.records import call_of
from ritornello.sync import Client

_SHOWN_BYTES = 200  # chunks and messages are cut to this size in a table
_COLUMNS = ("id", "theme", "key", "phase", "attempts", "due", "size", "last cause")


@click.group()
def sessions() -> None:
    """Show and change sessions. A session is an ID, or THEME/KEY.

    \b
    Examples:
      ritornello sessions list ship --phase parked
      ritornello sessions show ship/order-1
      ritornello sessions find order-1
    """


def target_of(text: str) -> Target:
    """Parse the name of a session: its id, or THEME/KEY."""
    if not text:
        raise click.UsageError("name a session by its ID, or by THEME/KEY")
    theme, slash, key = text.partition("/")
    if not slash:
        return text
    try:
        return theme_of(theme), key
    except ValueError as error:
        raise click.UsageError(f"{text!r} is not a valid THEME/KEY: {error}") from error


@contextlib.contextmanager
def about(session: str) -> Iterator[None]:
    """Add the name of the session, and advice, to errors."""
    try:
        yield
    except RequestError as error:
        detail = error.detail
        if isinstance(error, WrongPhase) and error.phase == "active":
            detail = "a worker holds it: try again when it is stored"
        elif isinstance(error, SessionNotFound | BadRequest) and is_theme(session):
            detail += f" (to list a theme: `ritornello sessions list {session}`)"
        error.detail = f"{output.plain(session)}: {detail}"
        raise


def _row(session: SessionView) -> tuple[object, ...]:
    last = session.history[-1] if session.history else None
    why = None if last is None else f"{last.cause} {last.reason}".strip()
    return (
        session.id,
        session.theme_name or session.theme,
        session.key,
        session.phase,
        session.attempts,
        output.moment(session.due_ms),
        output.size(session.size_bytes),
        why,
    )


@sessions.command("list")
@click.argument("theme", type=THEME, required=False)
@click.option("--phase", type=click.Choice(["stored", "ready", "active", "parked", "done"]))
@click.option("--key-prefix", callback=utf8, help="Only sessions whose key begins with this text.")
@filters
@click.option("--limit", type=click.IntRange(min=1), help="Maximum number of sessions.")
@with_client
def list_sessions(
    client: Client,
    *,
    theme: int | None,
    phase: Phase | None,
    key_prefix: str | None,
    reason: str | None,
    older_s: float | None,
    limit: int | None,
    is_json: bool,
) -> None:
    """List the sessions of one theme or of all themes, without their data.

    \b
    Examples:
      ritornello sessions list --phase parked
      ritornello sessions list ship --key-prefix order- --limit 20
      ritornello sessions list ship --phase parked --reason 'no answer' --older-than 1h
    """
    session_filter = SessionFilter(reason, older_s)
    views = list_matching(client, session_filter, theme, phase=phase, key_prefix=key_prefix or "")
    output.listing(_COLUMNS, _row, islice(views, limit), is_json=is_json)


@sessions.command()
@click.argument("key", callback=utf8)
@click.option("--part", "is_part", is_flag=True, help="Find all keys that contain KEY.")
@with_client
def find(client: Client, *, key: str, is_part: bool, is_json: bool) -> None:
    """Find the sessions with a key, in all themes.

    \b
    Examples:
      ritornello sessions find order-1
      ritornello sessions find --part 2026-12
    """
    if not key:
        raise click.UsageError("the key must not be empty")
    views = list(client.list(key_part=key) if is_part else client.list(key=key))
    if not views:
        condition = "a key that contains" if is_part else "the key"
        detail = f"no session has {condition} {output.plain(key)}"
        raise SessionNotFound({"detail": detail, "outcome": "not_applied"})
    output.listing(_COLUMNS, _row, views, is_json=is_json)


@sessions.command()
@click.argument("session", callback=utf8)
@click.option("--data", "only_data", is_flag=True, help="Print only the session's data, unchanged.")
@with_client
def show(client: Client, *, session: str, only_data: bool, is_json: bool) -> None:
    """Show a session with its data, history and messages.

    \b
    Examples:
      ritornello sessions show ship/order-1
      ritornello sessions show 1a --data > order
    """
    with about(session):
        view = client.get(target_of(session))
    if only_data:
        sys.stdout.buffer.write(view.data)
        sys.stdout.flush()
        return

    output.listing(_COLUMNS, _row, [view], is_json=is_json)
    if is_json:
        return

    task = _celery_task(view)
    if task is not None:
        output.table(("task", "args", "kwargs"), [task])
    elif view.group:
        output.table(("group",), [(view.group,)])

    if view.history:
        rows = [
            (
                output.moment(entry.last_ms),
                entry.cause,
                f"{entry.times}x",
                entry.reason.replace("\n", " "),
            )
            for entry in view.history
        ]
        output.table(("last", "cause", "times", "reason"), rows)

    if view.chunks and task is None:
        pieces = [
            (number, output.size(len(chunk)), output.text_of(chunk[:_SHOWN_BYTES]))
            for number, chunk in enumerate(view.chunks)
        ]
        output.table(("chunk", "size", "data"), pieces)

    if view.messages:
        _print_messages(view)


def _print_messages(session: SessionView) -> None:
    rows = [
        (
            message.number,
            message.name,
            output.size(len(message.data)),
            output.text_of(message.data[:_SHOWN_BYTES]),
        )
        for message in session.messages
    ]
    if output.is_terminal():
        output.table(("message", "name", "size", "data"), rows)
    else:
        # On standard output, a script would take these lines for chunks.
        output.note("\n".join("\t".join(map(output.plain, row)) for row in rows))


def _celery_task(session: SessionView) -> tuple[object, ...] | None:
    """The name and the arguments of a task of Celery. None for any other session.

    Only its headers count: the body may be a pickle, or have secrets that the sender has hidden.
    """
    try:
        # A large task begins with a line that states its size.
        envelope = json.loads(session.data.rpartition(b"\n")[2])
        headers = envelope["headers"]
        if "delivery_info" in envelope["properties"]:
            return headers["task"], headers.get("argsrepr"), headers.get("kwargsrepr")
    except (ValueError, LookupError, TypeError, RecursionError):
        pass
    return None


@sessions.command()
@click.argument("session", callback=utf8)
@click.option("--after", type=Seconds(min=0), default=0.0, help="Time from now.")
@click.option("--reason", callback=utf8, help="A reason, for the history.")
@with_client
def store(client: Client, *, session: str, after: float, reason: str | None, is_json: bool) -> None:
    """Change the time at which a session is due. This fails while a worker holds the session.

    \b
    Example:
      ritornello sessions store ship/order-1 --after 1h
    """
    with about(session):
        say_one(client.store(target_of(session), after, reason=reason or ""), is_json=is_json)


@sessions.command()
@click.argument("session", callback=utf8)
@click.option("--reason", callback=utf8, help="A reason, for the history.")
@with_client
def park(client: Client, *, session: str, reason: str | None, is_json: bool) -> None:
    """Set a session aside until it is unparked. This fails while a worker holds the session.

    \b
    Example:
      ritornello sessions park ship/order-1 --reason "the address is wrong"
    """
    with about(session):
        view = client.get(target_of(session))
        while not _park(client, view, reason or ""):
            view = client.get(view.id)
    say_done(view.id, "parked", is_json=is_json)


def _park(client: Client, view: SessionView, reason: str) -> bool:
    """Take and park a session in one request, so that the audit log records the parking.

    Returns False if the session has changed since `view` was read.
    """
    take = {"op": "take", "id": view.id, "if_revision": view.revision}
    park = {"op": "park", "id": view.id, "epoch": view.epoch + 1, "reason": reason}
    (answer,) = run(client.ask_all([{"op": "txn", "operations": [take, park]}]))

    error = (answer.cause or answer) if isinstance(answer, TxnAborted) else answer
    if isinstance(error, RitornelloError) and not isinstance(error, RevisionMismatch):
        raise error
    return not isinstance(error, RevisionMismatch)


@sessions.command()
@click.argument("session", required=False, callback=utf8)
@of_theme
@with_client
def unpark(
    client: Client,
    *,
    session: str | None,
    theme: int | None,
    reason: str | None,
    older_s: float | None,
    is_sure: bool,
    is_json: bool,
) -> None:
    """Make a parked session, or all parked ones of a theme, due now, with 0 attempts.

    \b
    Examples:
      ritornello sessions unpark ship/order-1
      ritornello sessions unpark --parked ship --reason 'no answer' --older-than 1h
    """
    session_filter = SessionFilter(reason, older_s)
    match choose_target(session, theme, session_filter):
        case str(name):
            with about(name):
                say_one(client.unpark(target_of(name)), is_json=is_json)
        case number:
            parked = Parked(client, number, session_filter, is_sure=is_sure)
            parked.change(client.unpark_all, "unparked", is_json=is_json)


@sessions.command()
@click.argument("session", required=False, callback=utf8)
@of_theme
@with_client
def remove(
    client: Client,
    *,
    session: str | None,
    theme: int | None,
    reason: str | None,
    older_s: float | None,
    is_sure: bool,
    is_json: bool,
) -> None:
    """Remove a session with its data, or all parked sessions of a theme.

    This fails while a worker holds the session. On a terminal, the command asks for confirmation.

    \b
    Examples:
      ritornello sessions remove ship/order-1
      ritornello sessions remove --parked ship --older-than 30d
    """
    session_filter = SessionFilter(reason, older_s)
    match choose_target(session, theme, session_filter):
        case str(name):
            with about(name):
                _remove(client, name, is_sure=is_sure)
            say_done(name, "removed", is_json=is_json)
        case number:
            preview = partial(_warn_if_runs, client)
            parked = Parked(client, number, session_filter, is_sure=is_sure, preview=preview)
            parked.change(client.remove_parked, "removed", is_json=is_json)


def _warn_if_runs(client: Client, views: list[SessionView]) -> None:
    """Warn if the sessions to remove are runs."""
    with contextlib.suppress(SessionNotFound):
        if call := call_of(next(iter(client.get(views[0].id).chunks), b"")):
            output.note(
                "these are runs, and removing them skips their undo steps: to undo the steps, use "
                f"`ritornello runs cancel --parked {output.plain(call.function)}`"
            )


def _remove(client: Client, session: str, *, is_sure: bool) -> None:
    """Remove a session.

    Asks for confirmation: the user may have passed a theme's number by mistake, and a session may
    have the same number as its id.
    """
    target = target_of(session)
    if is_sure or not sys.stdin.isatty():
        client.remove(target)
        return

    view = client.get(target)
    description = f"session {view.id} of theme {view.theme_name or view.theme}"
    if view.key is not None:
        description += f", key {output.plain(view.key)}"
    description += f" ({view.phase}, {output.size(view.size_bytes)})"
    confirm(f"Remove {description}?", is_sure=False)
    client.remove(view.id, if_revision=view.revision)
