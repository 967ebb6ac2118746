"""Streams events of sessions and themes as server-sent events (WHATWG HTML, 9.2).

The id of each event is its place in the log, so a client that loses its connection can resume at
any node. If the node no longer has the next events, it sends `resync`. The client must then read
all sessions again. After `resync`, the stream continues with newer events. Clients that read too
slowly also get `resync`, because the node does not keep a queue for each client.

    id: 1041.0
    event: created
    data: {"id":"2f","theme":7,"key":"order-1","revision":1,"log_index":1041,"at_ms":1800000000000}
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, Struct, UnsetType

from ritornello_api.http.calls import APPLIED_INDEX, Call, number_in
from ritornello_api.http.streams import RETRY_MS, STREAM_HEADERS, problem_frame
from ritornello_api.schemas.identifiers import key_text, session_text
from ritornello_api.schemas.problems import DRAINING, Refusal, bad_request, refusal
from ritornello_api.security import Scope, Unauthenticated
from ritornello_api.sessions.recent_events import EventPosition, GoneError, RecentEvents
from ritornello_api.telemetry.audit import Actor
from ritornello_state import EventKind
from ritornello_state.events import RawEvent

STREAMS_MAX = 1000  # per node; each stream takes about 20 us per batch of events
PAGE_EVENTS = 256  # events to examine at a time, in less than a millisecond
PAGE_BYTES = 64 << 10  # size of the events to send at a time
_PACE_S = 0.02  # minimum time between two sends, so that several events are sent together
_BUSY_RETRY_MS = 10_000
_LAST_MAX = 1000

_OPTIONS = ("from", "last", "theme", "kind")
_KINDS = {kind.name.lower(): kind for kind in EventKind}
_HEADS = {kind: f"\nevent: {name}\ndata: ".encode() for name, kind in _KINDS.items()}

_Wants = Callable[[EventKind, int], bool]  # whether the client has asked for this kind and theme
_encode = msgspec.json.Encoder().encode


class EventData(Struct, kw_only=True):
    """An event of a session. If the event is about a theme, `id`, `key` and `revision` are null."""

    id: str | None
    theme: int
    theme_name: str | UnsetType = UNSET
    key: str | None
    revision: int | None
    log_index: int
    at_ms: int


class PlaceData(Struct, kw_only=True):
    """The data of `resync` and `draining`: the stream resumes after this log index."""

    log_index: int


# The name of each event, and the type of its data. The event `problem` has the fields of an error.
EVENTS = (*((name, EventData) for name in _KINDS), ("resync", PlaceData), ("draining", PlaceData))


async def follow(call: Call) -> web.StreamResponse:
    """Stream session and theme events, from a log position or from now on."""
    front = call.front
    options = call.options(*_OPTIONS)
    text = options.get("theme")
    themes = None if text is None else frozenset(map(front.names.number, text.split(",")))
    call.principal.require_themes(*(themes or ()))
    kinds = _kinds(options.get("kind"))
    place = _place(call, options)
    last_count = number_in(options, "last", 0, 0, _LAST_MAX)

    recent = front.recent_events
    if place is not None and place > recent.end:
        # The client was connected to a node that was ahead of this node. Catch up first.
        await call.catch_up()
        if place > recent.end:
            place = EventPosition(-1)  # the place is from another cluster, or was made up

    if front.health.is_draining:
        raise Refusal(DRAINING)
    if recent.followers >= STREAMS_MAX:
        raise refusal(
            "overloaded",
            f"this node already has {STREAMS_MAX} event streams, the maximum",
            retry_after_ms=_BUSY_RETRY_MS,
        )

    response = web.StreamResponse(
        headers={**STREAM_HEADERS, APPLIED_INDEX: str(recent.end.log_index)}
    )
    if cluster_id := call.front.gateway.cluster_id:
        response.headers["Ritornello-Cluster"] = cluster_id
    if call.request.method == "HEAD":
        return response

    call.request.need_client()
    await response.prepare(call.request)

    def wants(kind: EventKind, theme: int) -> bool:
        return (themes is None or theme in themes) and kind in kinds

    def is_shown(event: RawEvent) -> bool:
        kind, _, theme, _, _ = event
        return wants(kind, theme) and call.principal.may_theme(theme)

    if place is None and last_count:
        place = recent.before_last(last_count, is_shown)
    await _Stream(call, response, wants, place or recent.end).run()
    return response


def _place(call: Call, options: Mapping[str, str]) -> EventPosition | None:
    """The place after which to begin, or None for new events only. Raises `Refusal`."""
    # A client that reconnects repeats its first query, and adds the header `Last-Event-ID`.
    name = "Last-Event-ID"
    text = call.request.headers.get(name, "")
    if not text:
        name = "from"
        text = options.get("from", "")
    if not text:
        return None
    place = EventPosition.of(text)
    if place is None:
        raise bad_request(
            f"{name} is {text[:40]!a}; send the id of an event, or an index of the log"
        )
    return place


def _kinds(text: str | None) -> frozenset[EventKind]:
    names = _KINDS if text is None else text.split(",")
    unknown = [name for name in names if name not in _KINDS]
    if unknown:
        raise bad_request(f"unknown kind {unknown[0][:40]!a}; there are {', '.join(_KINDS)}")
    return frozenset(_KINDS[name] for name in names)


class _Stream:
    """The stream of one client. When the node stops, the client is told to use another node."""

    def __init__(
        self, call: Call, response: web.StreamResponse, wants: _Wants, place: EventPosition
    ) -> None:
        front = call.front
        self._front = front
        self._recent: RecentEvents = front.recent_events
        self._request = call.request
        self._principal = call.principal
        self._send = partial(call.request.send, response)
        self._wants = wants
        self._place = place
        self._period_s = front.settings.ping_ms / 1000
        self._loop = asyncio.get_running_loop()
        self._ping_s = self._loop.time() + self._period_s
        self._ending: asyncio.Future[None] = self._loop.create_future()

    async def run(self) -> None:
        """Send events until the client leaves or the node stops."""
        self._front.connections.add(self)
        self._recent.followers += 1

        try:
            with contextlib.suppress(ConnectionError):  # the client has left
                await self._send(self._beginning())
                while not self._ending.done():
                    await self._send_next()
                await self._send(self._frame("draining"))
        except TimeoutError:
            self._request.abort()  # the client does not read
        except Refusal as error:
            if isinstance(error, Unauthenticated):
                actor = Actor.of(self._principal, self._request.remote)
                self._front.audit.log_refusal(actor, error.problem)
            with contextlib.suppress(ConnectionError, TimeoutError):
                await self._send(problem_frame(error.problem))
        finally:
            self._recent.followers -= 1
            self._front.connections.discard(self)

    # For the server

    def move(self) -> None:
        self.drain(0)

    def drain(self, within_ms: int) -> None:  # noqa: ARG002 - needs no time
        """Tell the client to use another node, and end the stream."""
        if not self._ending.done():
            self._ending.set_result(None)

    def shut_down(self) -> None:
        """Close the connection at once."""
        self._request.abort()

    # Sending

    def _beginning(self) -> bytes:
        """Tell the client when to reconnect, and from which place to resume."""
        place = f"id: {self._place}\n" if self._place.log_index >= 0 else ""
        return f"retry: {RETRY_MS}\n{place}\n".encode()

    async def _send_next(self) -> None:
        """Send the next events, or wait until there are any."""
        async with self._recent.time_share:
            data, is_behind, has_looked = self._next_page()
        if data:
            await self._send(data)

        now_s = self._loop.time()
        if now_s >= self._ping_s:
            self._ping_s = now_s + self._period_s
            self._principal = self._front.tokens.renew(self._principal)
            self._principal.require(Scope.READ)
            # Few events may match the client's filter. Send the current place anyway, so that the
            # client can reconnect there without a resync.
            await self._send(f":\nid: {self._place}\n\n".encode())

        if has_looked and not is_behind:
            await asyncio.sleep(_PACE_S)
        if self._place >= self._recent.end:
            await asyncio.wait(
                (self._recent.changed(), self._ending),
                timeout=max(self._ping_s - self._loop.time(), 0),
                return_when=asyncio.FIRST_COMPLETED,
            )

    def _next_page(self) -> tuple[bytes, bool, bool]:
        """The next encoded events, whether more may follow, and whether any event was examined."""
        recent = self._recent
        principal = self._principal
        wants = self._wants
        try:
            passages = recent.after(self._place, PAGE_EVENTS)
        except GoneError:
            # A client that began at 0 continues with the oldest kept event, others with new events.
            self._place = recent.end if self._place.log_index else recent.start
            return f"id: {self._place}\n".encode() + self._frame("resync"), False, True

        frames: list[bytes] = []
        size_bytes = 0
        examined = 0
        for index, first, events, at_ms in passages:
            for position, event in enumerate(events, first):
                examined += 1
                kind, _, theme, _, _ = event
                if wants(kind, theme) and principal.may_theme(theme):
                    frames.append(self._encode_event(index, position, event, at_ms))
                    size_bytes += len(frames[-1])
                    if size_bytes >= PAGE_BYTES:
                        self._place = EventPosition(index, position)
                        return b"".join(frames), True, True

        if examined < PAGE_EVENTS:
            self._place = max(self._place, recent.end)
        else:
            index, first, events, _ = passages[-1]
            self._place = EventPosition(index, first + len(events) - 1)
        return b"".join(frames), examined == PAGE_EVENTS, examined > 0

    def _frame(self, name: Literal["resync", "draining"]) -> bytes:
        data = PlaceData(log_index=self._place.log_index)
        return f"event: {name}\ndata: ".encode() + _encode(data) + b"\n\n"

    def _encode_event(self, index: int, position: int, event: RawEvent, at_ms: int) -> bytes:
        kind, session_id, theme, key, revision = event
        data = EventData(
            id=session_text(session_id) if session_id else None,
            theme=theme,
            theme_name=self._front.gateway.state.theme_name(theme) or UNSET,
            key=None if key is None else key_text(key),
            revision=revision or None,
            log_index=index,
            at_ms=at_ms,
        )
        return b"id: %d.%d%b%b\n\n" % (index, position, _HEADS[kind], _encode(data))
