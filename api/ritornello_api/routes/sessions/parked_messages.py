"""Parks, lists, reads, resends and deletes messages. Each belongs to the theme it was sent to."""

from aiohttp import web
from msgspec import UNSET, Struct, UnsetType

from ritornello_api.http.calls import NOT_FOUND, Call, number_in
from ritornello_api.http.cursors import cursor_in, cursor_text
from ritornello_api.http.json_fields import json_in
from ritornello_api.node.gateway import Gateway
from ritornello_api.node.views import answer_of
from ritornello_api.runs.causes import is_run
from ritornello_api.schemas import requests
from ritornello_api.schemas.conversions import key_of
from ritornello_api.schemas.identifiers import key_text, session_number, session_text
from ritornello_api.schemas.problems import Refusal, bad_request, refusal
from ritornello_api.schemas.responses import AsJson
from ritornello_api.sessions import parked_messages
from ritornello_api.sessions.parked_messages import Parked
from ritornello_api.telemetry.audit import DONE
from ritornello_runs.answers import NO_VALUE
from ritornello_runs.records import call_of
from ritornello_state import Done
from ritornello_state.operations import Target
from ritornello_state.parked_messages import ParkedMessage

_PAGE = 100
_PAGE_MAX = 1000
_NUMBER_MAX = 2**53
_PARKING_S = 60.0  # keeps workers away from a session between its unpark and its take
_NO_RECIPIENT = (
    "no open session takes the message, so it stays parked. Name another session, or pass `start` "
    "to create one"
)


class ParkedMessageView(Struct, kw_only=True):
    """A message that was set aside, or outlived its session. Lists omit its data and `start`."""

    id: str
    session: str  # the id of the ended session
    theme: int
    theme_name: str | UnsetType = UNSET
    key: str | None
    name: str
    size_bytes: int
    sent_ms: int
    parked_ms: int
    expires_ms: int
    data: bytes | UnsetType = UNSET
    json: AsJson = NO_VALUE
    start: bytes | UnsetType = UNSET


class ParkedMessagesAnswer(Struct, kw_only=True):
    """A page of parked messages. `cursor` is null on the last page only; others may be empty."""

    messages: list[ParkedMessageView]
    cursor: str | None = None


class ResendFields(Struct, kw_only=True, forbid_unknown_fields=True):
    """The recipient: an `id`, or a `theme` and a `key`. With `start`, a missing one is created.

    By default, the message keeps its own theme, key and `start`. A new session gets the group of
    the ended one.
    """

    id: requests.SessionId | None = None
    theme: requests.Theme | None = None
    key: requests.Key | None = None
    start: bytes | None = None


async def park(call: Call) -> web.Response:
    """Park one message of a parked session, and unpark the session with its other messages."""
    number = number_in(await call.no_body("number"), "number", -1, 0, _NUMBER_MAX)
    if number < 0:
        raise bad_request("send the message's `number` in the query")
    await call.authorize(call.target)
    unpark = requests.Unpark()
    target = await call.match(call.target, unpark)
    await call.catch_up()
    session_id = _find_recipient(call.front.gateway, target, number)

    # Only a holder can park a message, and a take in a transaction gets no messages.
    unpark.id = session_text(session_id)
    txn = requests.Txn(operations=[unpark, requests.Store(id=unpark.id, repeat_after=_PARKING_S)])
    await call.submit(txn.encoded(None), weight=txn.weight, asked=txn)
    taken = await call.submit(requests.Take().encoded_on(session_id, None))
    reason = f"message {number} was set aside"
    store = requests.Store(epoch=taken.epoch, cause="shutdown", reason=reason, park_message=number)
    return call.result(await call.submit(store.encoded_on(session_id, None)))


def _find_recipient(gateway: Gateway, target: Target, number: int) -> int:
    """The id of a session. Raises `Refusal` unless its message with this number can be parked."""
    session = gateway.state.session(target)
    if session is None:
        raise Refusal(NOT_FOUND)
    if is_run(session):
        raise bad_request("this is a run: let its function catch `InvalidMessage`, and unpark it")
    if all(message.number != number for message in gateway.state.messages(session.session_id)):
        raise refusal("message_not_found", f"the session has no pending message {number}")
    return session.session_id


async def show_all(call: Call) -> web.Response:
    """List the parked messages of the caller's themes, oldest first."""
    options = call.options("theme", "key", "limit", "cursor", "consistency")
    theme = call.front.names.number(options["theme"]) if "theme" in options else None
    key = key_of(options["key"]) if "key" in options else None
    limit = number_in(options, "limit", _PAGE, 1, _PAGE_MAX)
    (after,) = cursor_in(options, 0)
    if theme is not None:
        call.principal.require_themes(theme)

    def is_wanted(parked: Parked) -> bool:
        message = parked.message
        matches = theme in {None, message.theme_id} and key in {None, message.key}
        return matches and call.principal.may_theme(message.theme_id)

    await call.catch_up_unless_stale()
    page, after = await parked_messages.page(call.front.gateway, after, limit, is_wanted)
    views = [_view(call, parked) for parked in page]
    cursor = cursor_text(after) if after else None
    return call.answer(ParkedMessagesAnswer(messages=views, cursor=cursor))


async def show(call: Call) -> web.Response:
    """Read a parked message."""
    call.options()
    parked = await _find(call)
    view = _view(call, parked)
    view.data = parked.message.data
    view.json = json_in(parked.message.data, call.media)
    if parked.message.start is not None:
        view.start = parked.message.start
    return call.answer(view)


async def resend(call: Call) -> web.Response:
    """Send a parked message again, and delete it in the same transaction.

    If the send is refused, the message stays parked. A repeated request never sends it twice.
    """
    fields = await call.fields(ResendFields)
    parked = await _find(call)
    send = _send_of(parked.message, fields)
    if send.start is not None:
        send.group = parked.message.group or None
    txn = requests.Txn(operations=[requests.Remove(id=session_text(parked.id)), send])
    call.front.names.resolve(call.principal, txn)
    await call.authorize(send.target)
    if fields.start is not None and isinstance(send.theme, int):
        _check_start(call, send.theme, fields.start)

    try:
        done: Done = await call.submit(txn.encoded(None), weight=txn.weight, asked=txn)
    except Refusal as error:
        if error.problem.code != "txn_aborted":
            raise
        if error.problem.extra["position"] == 0:  # the message was deleted meanwhile
            raise _not_found() from error
        if error.problem.extra["cause"]["code"] in {"session_not_found", "wrong_phase"}:
            raise refusal("no_recipient", _NO_RECIPIENT) from error
        raise
    _log(call, "messages_resend", parked)
    return call.answer(answer_of(done.results[1]))


async def delete(call: Call) -> web.Response:
    """Delete a parked message."""
    await call.no_body()
    parked = await _find(call)
    try:
        await call.submit(requests.Remove().encoded_on(parked.id, None))
    except Refusal as error:
        if error.problem.code == "session_not_found":
            raise _not_found() from error
        raise
    _log(call, "messages_delete", parked)
    return call.answer(_view(call, parked))


async def _find(call: Call) -> Parked:
    """The message in the path. Raises `Refusal` if it is missing, or its theme is forbidden."""
    await call.catch_up()
    parked_id = session_number(call.parameters["id"]) or 0
    parked = parked_messages.find(call.front.gateway.state, parked_id)
    if parked is None or not call.principal.may_theme(parked.message.theme_id):
        raise _not_found()
    return parked


def _not_found() -> Refusal:
    detail = "no such parked message. It may have been sent again or deleted, or have expired"
    return refusal("message_not_found", detail)


def _send_of(message: ParkedMessage, fields: ResendFields) -> requests.Send:
    """The request that sends a message to the recipient in `fields`. Raises `Refusal`."""
    send = requests.Send(
        id=fields.id,
        theme=fields.theme,
        key=fields.key,
        name=message.name,
        data=message.data,
        start=fields.start,
    )
    if (fields.id, fields.theme, fields.key) != (None, None, None):
        return send

    if message.key is None:
        raise bad_request("the message's session had no key, so name another session to get it")
    send.theme = message.theme_id
    send.key = key_text(message.key)
    if send.start is None:
        send.start = message.start
    return send


def _check_start(call: Call, theme: int, start: bytes) -> None:
    """Refuse to create a session that the theme's function cannot run. Raises `Refusal`."""
    gateway = call.front.gateway
    function = gateway.theme_label(theme)
    run_call = call_of(start)
    if gateway.is_declared(theme) and (run_call is None or run_call.function != function):
        raise bad_request(
            f"{function} is a function, but `start` is not a call of it, so the message stays "
            "parked. Start a run with the key, and then resend the message without `start`"
        )


def _view(call: Call, parked: Parked) -> ParkedMessageView:
    message = parked.message
    return ParkedMessageView(
        id=session_text(parked.id),
        session=session_text(message.session_id),
        theme=message.theme_id,
        theme_name=call.front.gateway.state.theme_name(message.theme_id) or UNSET,
        key=None if message.key is None else key_text(message.key),
        name=message.name,
        size_bytes=len(message.data),
        sent_ms=message.sent_ms,
        parked_ms=parked.parked_ms,
        expires_ms=parked.expires_ms,
    )


def _log(call: Call, act: str, parked: Parked) -> None:
    theme = call.front.gateway.theme_label(parked.message.theme_id)
    call.front.audit.write(call.actor, act, DONE, {"theme": theme, "id": session_text(parked.id)})
