"""Commands for parked messages."""

import os
from typing import Any

import click
from msgspec import Raw, Struct

from ritornello.cli import output
from ritornello.cli.commands.sessions import about, target_of
from ritornello.cli.global_options import THEME, confirm, utf8
from ritornello.cli.routes import with_routes
from ritornello.functions.backend.routes import Routes, parsed, segment
from ritornello.sessions.blocking_methods import iterated
from ritornello.sessions.bridge import run
from ritornello.transport.rest import Ask

_PATH = "/v1/parked_messages"
_COLUMNS = ("id", "theme", "key", "name", "session", "sent", "expires", "size")

_ids = click.argument("ids", metavar="ID...", nargs=-1, required=True)


class _Message(Struct, kw_only=True):
    id: str
    session: str
    theme: int
    theme_name: str = ""
    key: str | None
    name: str
    size_bytes: int
    sent_ms: int
    expires_ms: int
    data: bytes = b""
    start: bytes | None = None


class _Sent(Struct):
    id: str
    number: int
    created: bool


@click.group()
def messages() -> None:
    """Show, resend and delete parked messages.

    A message is parked if its session or run has ended without receiving it, or by `park`.

    \b
    Examples:
      ritornello messages list cart
      ritornello messages resend 2f --start '[]'
    """


@messages.command("list")
@click.argument("theme", type=THEME, required=False)
@click.option("--key", callback=utf8, help="Only messages that were sent to this key.")
@with_routes
def list_(routes: Routes, *, theme: int | None, key: str | None, is_json: bool) -> None:
    """List parked messages, oldest first. THEME can be a function.

    \b
    Example:
      ritornello messages list cart --key ann
    """
    filters = {"theme": theme, "key": key}
    query = {name: str(value) for name, value in filters.items() if value is not None}
    listed = iterated(routes.listed(_PATH, "messages", query))
    output.listing(_COLUMNS, lambda raw: _row(parsed(raw, _Message)), listed, is_json=is_json)


@messages.command()
@click.argument("id")
@with_routes
def show(routes: Routes, *, id: str, is_json: bool) -> None:
    """Show a parked message, with its data.

    \b
    Example:
      ritornello messages show 2f
    """
    with about(id):
        raw = run(routes.get(f"{_PATH}/{segment(id)}", Raw))
    message = parsed(raw, _Message)
    if is_json:
        output.say_json(raw)
    else:
        rows = [*zip(_COLUMNS, _row(message), strict=True), ("data", output.text_of(message.data))]
        if message.start is not None:
            rows.append(("start", output.text_of(message.start)))
        output.table(("field", "value"), rows)


@messages.command()
@click.argument("session", callback=utf8)
@click.argument("number", type=click.IntRange(min=0))
@with_routes
def park(routes: Routes, *, session: str, number: int, is_json: bool) -> None:
    """Set one message of a parked session aside, and unpark the session.

    SESSION is an ID or THEME/KEY. `ritornello sessions show` has the NUMBER of each message.

    \b
    Example:
      ritornello messages park cart/ann 3
    """
    with about(session):
        id = run(routes.client.get(target_of(session))).id
        path = f"/v1/sessions/{id}/park_message"
        run(routes.ask(Ask("POST", path, {"number": str(number)}, is_unsafe_to_retry=True), Raw))
    _say(str(number), f"parked, and session {id} continues", is_json=is_json)


@messages.command()
@_ids
@click.option("--to", metavar="SESSION", callback=utf8, help="Another recipient: ID or THEME/KEY.")
@click.option(
    "--start",
    metavar="DATA",
    help="If the recipient does not exist or is done, create it with this data.",
)
@with_routes
def resend(
    routes: Routes, *, ids: tuple[str, ...], to: str | None, start: str | None, is_json: bool
) -> None:
    """Send parked messages again, by default to their own theme and key.

    If no session takes a message, it stays parked, and the command stops.

    \b
    Example:
      ritornello messages resend 2f --to cart/ann
    """
    fields: dict[str, Any] = {}
    if to is not None:
        target = target_of(to)
        fields = (
            {"id": target} if isinstance(target, str) else {"theme": target[0], "key": target[1]}
        )
    if start is not None:
        fields["start"] = os.fsencode(start)

    for id in ids:
        # A retry would take its own success for a missing message.
        ask = Ask("POST", f"{_PATH}/{segment(id)}/resend", fields=fields, is_unsafe_to_retry=True)
        with about(id):
            sent = run(routes.ask(ask, _Sent))
        _say(id, f"sent to {'new ' if sent.created else ''}session {sent.id}", is_json=is_json)


@messages.command()
@_ids
@click.option("--yes", "-y", "is_sure", is_flag=True, help="Do not ask for confirmation.")
@with_routes
def delete(routes: Routes, *, ids: tuple[str, ...], is_sure: bool, is_json: bool) -> None:
    """Delete parked messages.

    \b
    Example:
      ritornello messages delete 2f 30
    """
    confirm(f"Delete {len(ids)} parked message(s)?", is_sure=is_sure)
    for id in ids:
        ask = Ask("DELETE", f"{_PATH}/{segment(id)}", is_unsafe_to_retry=True)
        with about(id):
            run(routes.ask(ask, Raw))
        _say(id, "deleted", is_json=is_json)


def _row(message: _Message) -> tuple[object, ...]:
    return (
        message.id,
        message.theme_name or message.theme,
        message.key,
        message.name,
        message.session,
        output.moment(message.sent_ms),
        output.moment(message.expires_ms),
        message.size_bytes,
    )


def _say(id: str, what: str, *, is_json: bool) -> None:
    if is_json:
        output.say_json({"message": id, "done": what})
    else:
        output.row((id, what))
