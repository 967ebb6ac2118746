"""Streams the live output of a session as server-sent events (WHATWG HTML, 9.2).

id: 3.1
data: "Hello"

event: missed
data: {"count":12}

id: 3.13.done
event: ended
data: {"ended":"done"}
"""

import contextlib
import re
from functools import partial

import msgspec
from aiohttp import web

from ritornello_api.http.calls import Call
from ritornello_api.http.streams import STREAM_HEADERS, problem_frame
from ritornello_api.output.live_output import Followed, place_in
from ritornello_api.output.recent import OutputPosition
from ritornello_api.schemas.problems import Refusal
from ritornello_api.security import Scope
from ritornello_state.operations import Target

_END_ID = re.compile(r"(.*)\.(done|parked|removed)")


async def output(call: Call) -> web.StreamResponse:
    """Stream a session's live output, until it is done, parked or removed."""
    options = call.options("from")
    # A client that reconnects repeats its first query, and adds the header `Last-Event-ID`.
    last_event_id = call.request.headers.get("Last-Event-ID")
    text, name = (
        (last_event_id, "Last-Event-ID") if last_event_id else (options.get("from", ""), "from")
    )
    end = _END_ID.fullmatch(text)
    place = place_in(end[1] if end else text, name) if text else None

    target = call.target
    await call.authorize(target)
    followed = await _next(call, target, place, 0)
    # If the client has already seen the end, the status 204 stops it from reconnecting.
    if last_event_id and end and followed.ended == end[2]:
        return web.Response(status=204, headers={"Cache-Control": "no-store"})

    response = web.StreamResponse(headers=STREAM_HEADERS)
    if call.request.method == "HEAD":
        return response

    call.request.need_client()
    await response.prepare(call.request)
    try:
        with contextlib.suppress(ConnectionError):  # the client has left
            await _stream(call, response, followed)
    except TimeoutError:  # the client does not read
        call.request.abort()
    return response


async def _stream(call: Call, response: web.StreamResponse, followed: Followed) -> None:
    front = call.front
    send = partial(call.request.send, response)
    await send(b"retry: 1000\n\n" + _frames(followed))
    try:
        while not followed.ended:
            call.principal = front.tokens.renew(call.principal)
            call.principal.require(Scope.READ)
            followed = await _next(
                call, followed.session_id, followed.page.place, front.settings.ping_ms
            )
            await send(_frames(followed))
    except Refusal as error:
        if not error.problem.retryable:  # otherwise the client reconnects, perhaps to another node
            await send(problem_frame(error.problem))


async def _next(call: Call, target: Target, place: OutputPosition | None, wait_ms: int) -> Followed:
    """Wait for the next page. Raises `Refusal`."""
    following = call.front.following
    followed: Followed | Refusal = await call.wait_for(
        lambda callback: following.follow(
            call.principal, target, place, wait_ms, lambda _, answer: callback(answer)
        ),
        leave=following.leave,
    )
    if isinstance(followed, Refusal):
        raise followed
    return followed


def _frames(followed: Followed) -> bytes:
    chunks, missed, (epoch, end) = followed.page
    first = end - len(chunks)
    frames = []
    if missed != 0:
        count = msgspec.json.encode({"count": missed})
        frames.append(b"id: %d.%d\nevent: missed\ndata: %b\n\n" % (epoch, first, count))
    for number, chunk in enumerate(chunks, first + 1):
        frames.append(b"id: %d.%d\ndata: %b\n\n" % (epoch, number, chunk))
    if followed.ended:
        how = followed.ended.encode()
        frames.append(
            b'id: %d.%d.%b\nevent: ended\ndata: {"ended":"%b"}\n\n' % (epoch, end, how, how)
        )
    return b"".join(frames) or b":\n\n"  # a comment keeps the connection open
