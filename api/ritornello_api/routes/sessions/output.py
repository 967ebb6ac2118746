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
from ritornello_api.output.following import Followed, place_in
from ritornello_api.output.recent import Place
from ritornello_api.words.problems import Refusal
from ritornello_state.operations import Target

_END_ID = re.compile(r"(.*)\.(done|parked|removed)")


async def output(call: Call) -> web.StreamResponse:
    """Follow the live output of a session, until it is done, parked or removed."""
    given = call.options("from")
    # A client that reconnects repeats its first query, and adds the header `Last-Event-ID`.
    last = call.request.headers.get("Last-Event-ID")
    text, name = (last, "Last-Event-ID") if last else (given.get("from", ""), "from")
    end = _END_ID.fullmatch(text)
    place = place_in(end[1] if end else text, name) if text else None
    target = call.target
    await call.authorize(target)
    found = await _next(call, target, place, 0)
    if last and end and found.ended == end[2]:  # the client knows all, and 204 stops it
        return web.Response(status=204, headers={"Cache-Control": "no-store"})
    response = web.StreamResponse(headers=STREAM_HEADERS)
    if call.request.method == "HEAD":
        return response
    call.request.need_client()
    await response.prepare(call.request)
    try:
        with contextlib.suppress(ConnectionError):  # the client has left
            await _stream(call, response, found)
    except TimeoutError:  # the client does not read
        call.request.abort()
    return response


async def _stream(call: Call, response: web.StreamResponse, found: Followed) -> None:
    front, send = call.front, partial(call.request.send, response)
    await send(b"retry: 1000\n\n" + _frames(found))
    try:
        while not found.ended:
            call.principal = front.tokens.renew(call.principal)
            found = await _next(call, found.session_id, found.page.place, front.settings.ping_ms)
            await send(_frames(found))
    except Refusal as error:
        if not error.problem.retryable:  # otherwise the client reconnects, perhaps to another node
            await send(problem_frame(error.problem))


async def _next(call: Call, target: Target, place: Place | None, wait_ms: int) -> Followed:
    """Wait for the next page. Raises `Refusal`."""
    following = call.front.following
    found: Followed | Refusal = await call.wait_for(
        lambda callback: following.follow(
            call.principal, target, place, wait_ms, lambda _, result: callback(result)
        ),
        leave=following.leave,
    )
    if isinstance(found, Refusal):
        raise found
    return found


def _frames(found: Followed) -> bytes:
    chunks, missed, (epoch, end) = found.page
    first = end - len(chunks)
    frames = []
    if missed != 0:
        count = msgspec.json.encode({"count": missed})
        frames.append(b"id: %d.%d\nevent: missed\ndata: %b\n\n" % (epoch, first, count))
    for number, chunk in enumerate(chunks, first + 1):
        frames.append(b"id: %d.%d\ndata: %b\n\n" % (epoch, number, chunk))
    if found.ended:
        how = found.ended.encode()
        frames.append(
            b'id: %d.%d.%b\nevent: ended\ndata: {"ended":"%b"}\n\n' % (epoch, end, how, how)
        )
    return b"".join(frames) or b":\n\n"  # a comment keeps the connection open
