"""Operations on sessions, by id or by theme and key."""

from functools import partial

from aiohttp import web
from msgspec import Struct

from ritornello_api.http import bodies
from ritornello_api.http.calls import NOT_FOUND, Call, checked, number_in
from ritornello_api.http.json_fields import with_json
from ritornello_api.http.route import Handler
from ritornello_api.node.gateway import AcquiredCallback
from ritornello_api.operators.consumer_operator import handed_out
from ritornello_api.operators.long_poll import Waiter
from ritornello_api.schemas import requests
from ritornello_api.schemas.problems import (
    DRAINING,
    Refusal,
    bad_request,
    refusal,
)
from ritornello_api.schemas.responses import SessionsAnswer, SessionView
from ritornello_api.sessions.enqueuing import check_enqueuing
from ritornello_state import Created, Done, Failure, Result
from ritornello_state.limits import NAME_CHARS_MAX, PRIORITY_DEFAULT
from ritornello_state.operations import Target

_MESSAGES_MAX = 2**53


class SessionValues(Struct):
    """The published values of a session, by name."""

    values: dict[str, bytes]


async def create(call: Call) -> web.Response:
    """Create a session.

    It needs `repeat_after`, to store it for a worker, or `hold`. The body is either the first chunk
    itself, with all fields in the query, or a document with the fields and the chunk.
    """
    theme = call.allowed_theme()
    request = await call.body(requests.New, theme=theme)
    check_enqueuing(call.front.gateway, call.principal, request)
    call.trace((request,))
    encoded = request.encoded(call.consumer)
    _check_hold(request)
    # With an idempotency key, the client can repeat the request and get the same response.
    is_held = request.repeat_after is None and request.idempotency_key is None
    abandoned = call.give_back if is_held else None
    created: Created = await call.submit(encoded, abandoned=abandoned, asked=request)
    _note_ignored_priority(call, request, created)
    return call.result(created, 201 if created.created else 200)


def _check_hold(request: requests.New) -> None:
    """Refuse a session that its sender would hold unawares, until the lease expires."""
    if request.repeat_after is None and not request.hold:
        raise bad_request(
            "send repeat_after=0 to store the session for a worker, or hold=true to hold it "
            f"yourself. Fields in a JSON body need the header 'Content-Type: {bodies.JSON}'"
        )


def _note_ignored_priority(call: Call, request: requests.New, created: Created) -> None:
    """Say in the response that `bring_forward` has not changed a session's priority."""
    # A request without a priority has the default.
    if request.on_conflict != "bring_forward" or request.priority == PRIORITY_DEFAULT:
        return
    session = call.front.gateway.state.session(created.session_id)
    if session is not None and session.priority != request.priority:
        call.note = (
            f"`priority` was ignored: bring_forward keeps the existing session's priority, "
            f"{session.priority}"
        )


async def acquire(call: Call) -> web.Response:
    """Acquire due sessions.

    With `wait`, long-polls for the first session.
    """
    request = await call.body(requests.Acquire)
    call.principal.require_themes(*request.themes)
    if request.idempotency_key is not None:
        raise bad_request("acquire does not support Idempotency-Key: resume your sessions instead")
    if call.media == bodies.BYTES and request.count != 1:
        raise refusal("not_acceptable", f"{bodies.BYTES} requires a count of 1")
    if call.front.health.is_draining:  # the node stores all held sessions when it stops
        raise Refusal(DRAINING)

    wait_ms = call.front.wait_ms(request.wait)
    if wait_ms:
        views = await _wait(call, request, wait_ms)
    else:
        weight = call.front.gateway.acquire_weight(request.themes, request.count)
        views = await _acquire(call, request.encoded(call.consumer), weight=weight)
    if not views:
        return web.Response(status=204)

    call.front.audit.log_acquired(call, "runs_acquire", handed_out(views))
    if call.media == bodies.BYTES:
        return call.session(views[0])
    return call.answer(SessionsAnswer(sessions=[with_json(view, call.media) for view in views]))


async def take(call: Call) -> web.Response:
    """Acquire a specific session, even if it is not due."""
    target = call.target
    request = await call.body(requests.Take)
    await call.authorize(target)
    if request.idempotency_key is not None:
        raise bad_request("acquire does not support Idempotency-Key: resume your sessions instead")
    if call.front.health.is_draining:
        raise Refusal(DRAINING)

    target = await call.match(target, request)
    views = await _acquire(call, request.encoded_on(target, call.consumer), request)
    if not views:
        raise Refusal(NOT_FOUND)
    return call.session(views[0])


async def _acquire(
    call: Call, encoded: bytes, take: requests.Take | None = None, *, weight: int = 1
) -> list[SessionView]:
    call.request.need_client()
    if call.media == bodies.BYTES:
        encoded = call.front.gateway.without_messages(encoded)

    def begin(callback: AcquiredCallback) -> None:
        if take is not None:
            callback = call.front.audit.watch(call, take, callback, call.target)
        gateway = call.front.gateway
        gateway.acquire(
            encoded, callback, timeout_ms=call.timeout_ms, weight=weight, late=call.give_back
        )

    return checked(await call.wait_for(begin, call.give_back))


async def _wait(call: Call, request: requests.Acquire, wait_ms: int) -> list[SessionView]:
    """Wait for due sessions. Sessions that arrive after the timeout are stored again."""
    call.request.need_client()
    waiters = call.front.waiters
    consumer = call.consumer

    def begin(callback: AcquiredCallback) -> Waiter:
        waiter = waiters.ask(
            request.themes,
            request.count,
            consumer,
            lambda _, views: callback(views),
            with_messages=call.media != bodies.BYTES,
        )
        waiters.limit(waiter, wait_ms, call.timeout_ms)
        return waiter

    return checked(await call.wait_for(begin, call.give_back, waiters.leave))


async def show(call: Call) -> web.Response:
    """Read a session.

    With `wait`, first waits until the session is done, parked or removed, or has the `value`.
    """
    target = call.target
    options = call.options("consistency", "wait", "messages_from", "value")
    wait_ms = call.front.wait_ms(options.get("wait", "0"))
    part = _part(call, options)
    await call.authorize(target)
    view = checked(await _read(call, target, wait_ms, part))
    if view is None:
        raise Refusal(NOT_FOUND)
    return call.session(view, call.request.listed("If-None-Match"))


async def values(call: Call) -> web.Response:
    """Read all values that a session has published."""
    target = call.target
    gateway = call.front.gateway
    call.options("consistency")
    await call.authorize(target)
    checked(await _read(call, target, 0, requests.Part(None, None)))
    session_id = gateway.session_id(target)
    if not session_id:
        raise Refusal(NOT_FOUND)
    published = gateway.state.values(session_id)
    return call.answer(SessionValues({name: value.data for name, value in published.items()}))


def _part(call: Call, options: dict[str, str]) -> requests.Part | None:
    first = number_in(options, "messages_from", -1, 0, _MESSAGES_MAX)
    name = options.get("value")
    if name is not None and not 0 < len(name) <= NAME_CHARS_MAX:
        raise bad_request(f"the name of a value has 1 to {NAME_CHARS_MAX} characters")
    part = requests.part_of(None if first < 0 else first, name)
    if part is not None and call.media == bodies.BYTES:
        raise refusal("not_acceptable", f"{bodies.BYTES} is only for the chunks of a session")
    return part


async def _read(
    call: Call, target: Target, wait_ms: int, part: requests.Part | None
) -> SessionView | Failure | None:
    endings = call.front.endings
    is_stale = call.accepts_stale
    if wait_ms:
        call.request.need_client()
    return await call.wait_for(
        lambda callback: endings.read(
            target,
            wait_ms,
            lambda _, view: callback(view),
            is_stale=is_stale,
            timeout_ms=call.timeout_ms,
            part=part,
        ),
        leave=endings.leave,
    )


def _change(kind: type[requests.Targeted], description: str) -> Handler:
    """Make the handler for one operation. The OpenAPI document shows its docstring."""

    async def change(call: Call) -> web.Response:
        return call.result(await call.operate(call.target, await call.body(kind)))

    change.__doc__ = description
    return change


remove = _change(requests.Remove, "Remove (acknowledge) a session, and free its key.")
append = _change(requests.Append, "Append a chunk to a session.")
replace = _change(requests.Replace, "Replace all chunks of a session with one.")
store = _change(requests.Store, "Store (reschedule) a session until it is due again.")
finish = _change(requests.Finish, "Finish a session with a result, which is retained for `keep`.")
publish = _change(
    requests.Publish, "Set a named value of an active session, which others can read or wait for."
)
set_values = _change(requests.SetValues, "Set or delete named values of a session, for a repair.")
reset_failures = _change(
    requests.ResetFailures,
    "Reset an active session's failure count to 0, because it has made progress.",
)
touch = _change(
    requests.Touch,
    "Renew the lease of a session, and report progress.\n"
    "The consumer in `Ritornello-Consumer` becomes the holder.",
)
park = _change(
    requests.Park, "Park (dead-letter) an active session until it is unparked or removed."
)
unpark = _change(requests.Unpark, "Make a parked session due now.")
cancel = _change(
    requests.Cancel,
    "Cancel a job, so that it never runs again.\n"
    "The holder of an active job is asked to stop. With `force`, the job is removed immediately.",
)
set_priority = _change(requests.SetPriority, "Change the priority of a session that is not done.")


async def bring_forward(call: Call) -> web.Response:
    """Make a stored session due now.

    One that is due keeps its place.
    """
    target = call.target
    request = await call.body(requests.BringForward)
    return call.result(await call.operate(target, request))


async def send(call: Call) -> web.Response:
    """Send a message to a session.

    With `start`, creates the session if it does not exist.
    """
    target = call.target
    request = await call.body(requests.Send)
    check_enqueuing(call.front.gateway, call.principal, request, target)
    return call.result(await call.operate(target, request))


async def link(call: Call) -> web.Response:
    """Link a session to others, to retain their results and read their status.

    The results are retained until the session ends, or its data is replaced. With `notice`, it gets
    the message `ritornello.ended` when one of the others ends.
    """
    target = call.target
    request = await call.body(requests.Link)
    await call.authorize(*request.children)
    return call.result(await call.operate(target, request))


async def transact(call: Call) -> web.Response:
    """Apply several operations atomically, as a transaction."""
    call.options()
    request = await call.body(requests.Txn)
    check_enqueuing(call.front.gateway, call.principal, request)
    call.trace(operation for operation in request.operations if isinstance(operation, requests.New))
    call.principal.require_themes(*requests.themes_of(request))
    await call.authorize(*request.targets)
    for operation in request.operations:
        call.front.mask_reason(operation)
        if isinstance(operation, requests.New):
            _check_hold(operation)
    done: Done = await call.submit(
        request.encoded(call.consumer),
        weight=request.weight,
        abandoned=None
        if request.idempotency_key
        else partial(_on_abandoned, call, request.operations),
        asked=request,
    )
    for operation, result in zip(request.operations, done.results, strict=True):
        if isinstance(operation, requests.New) and isinstance(result, Created):
            _note_ignored_priority(call, operation, result)
    return call.answer(call.front.gateway.answer(done, call.consumer))


def _on_abandoned(call: Call, operations: list[requests.TxnRequest], result: Result) -> None:
    """Store the sessions of a client that left during its transaction.

    These are the sessions that the transaction gave to the client, or failed to end.
    """
    call.give_back(result)
    ended: list[tuple[Target, int]] = []
    for operation in operations:
        if isinstance(operation, requests.HolderRequest) and operation.becomes.ends:
            epoch = requests.epoch_of(operation)
            if epoch:
                ended.append((operation.target, epoch))
    call.store_refused(ended, result)
