"""Builds requests from method calls, and results from answers. Shared by both clients."""

from abc import abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, Generic, Literal, TypeVar, overload

from ritornello import fields as build
from ritornello import limits
from ritornello.common.lazy import LazyBase
from ritornello.errors import (
    Outcome,
    ProtocolError,
    RitornelloError,
    SessionNotFound,
    _request_error,
)
from ritornello.fields import Fields, OnConflict, Seconds, Target, Theme, Value
from ritornello.limits import Options
from ritornello.models import Created, SessionView, Stored, Trace
from ritornello.runs.repeats import checksum_of
from ritornello.sessions.bridge import Bridge
from ritornello.sessions.session_base import VERDICT_OPS, HeldSession
from ritornello.transport.core import Core
from ritornello.transport.frames import Message, Result
from ritornello.transport.requests import Held, Request, new_key

T = TypeVar("T")


class TakesPayload(Generic[T]):
    """What a transaction needs of a `TypedHandler`, which is in a higher layer."""

    @abstractmethod
    def _theme_and_data(
        self, payload: T, on_conflict: OnConflict, group: str | None
    ) -> tuple[Theme, bytes]:
        """Check the arguments for a new session, and encode its payload."""


class Calls:
    """Builds the requests of one client."""

    def __init__(self, options: Options) -> None:
        self._options = options

    def timeout_s(self, timeout: Seconds | None) -> float:
        default_s = self._options.timeout_s
        return default_s if timeout is None else build.seconds_of(timeout, "timeout")

    def _deadline_s(self, timeout: Seconds | None) -> float:
        return Core.now_s() + self.timeout_s(timeout)

    def trace(self, given: Trace | None) -> Trace | None:
        """The trace for a new session: the given one, or else the current one."""
        current = self._options.trace
        return given if given is not None or current is None else current()

    def once(self, fields: Fields, key: str | None, timeout: Seconds | None) -> Request:
        """A request with an idempotency key, so that retries do not repeat its effect.

        If the caller chose the `key`, the cluster remembers it for its default time. A generated
        key is remembered only for as long as the client may retry.
        """
        now_s = Core.now_s()
        timeout_s = self.timeout_s(timeout)

        remember_s = limits.REMEMBER_S
        is_unsafe_to_retry = False
        if key is not None:
            fields["idempotency_key"] = key
            remember_s = fields.get("remember_for", remember_s)
        elif self._options.retries:
            fields["idempotency_key"] = new_key()
            remember_s = min(timeout_s + limits.REMEMBER_SLACK_S, limits.REMEMBER_MAX_S)
            fields["remember_for"] = remember_s
            if fields["op"] == "new":
                fields["until_used"] = True
        else:
            is_unsafe_to_retry = True

        known_until_s = now_s + remember_s - limits.LATE_S
        return Request(
            fields,
            now_s + timeout_s,
            is_unsafe_to_retry=is_unsafe_to_retry,
            known_until_s=known_until_s,
        )

    def acquire(
        self,
        themes: Theme | Iterable[Theme],
        count: int,
        wait: Seconds,
        timeout: Seconds | None,
    ) -> Request:
        wait_s = build.seconds_of(wait, "wait")
        now_s = Core.now_s()
        timeout_s = wait_s + limits.WAIT_SLACK_S if timeout is None else self.timeout_s(timeout)
        fields = {
            "op": "acquire",
            "themes": build.themes_of(themes),
            "count": build.count_of(count),
        }
        until_s = now_s + wait_s if wait_s else 0.0
        return Request(fields, now_s + timeout_s, gives=True, until_s=until_s)

    def take(self, target: Target, timeout: Seconds | None) -> Request:
        fields = {"op": "take", **build.target_of(target)}
        return Request(fields, self._deadline_s(timeout), gives=True)

    def resume(self, id: str, epoch: int, timeout: Seconds | None) -> Request:
        fields = {"op": "resume", "sessions": [{"id": id, "epoch": epoch}]}
        return Request(fields, self._deadline_s(timeout), gives=True)

    def get(
        self, target: Target, *, stale: bool, timeout: Seconds | None, wait: Seconds = 0
    ) -> Request:
        fields: Fields = {"op": "get", **build.target_of(target)}
        if stale:
            fields["consistency"] = "stale"
        deadline_s = self._deadline_s(timeout)
        wait_s = min(build.seconds_of(wait, "wait"), limits.WAIT_MAX_S)
        if wait_s:
            fields["wait"] = wait_s
            deadline_s += wait_s if timeout is None else 0
        return Request(fields, deadline_s, weight=0 if wait_s else 1)

    def follow(self, target: Target, place: str | None) -> Request:
        fields: Fields = {"op": "follow", **build.target_of(target)}
        if place is None:  # the first answer comes at once, with the session's id
            return Request(fields, self._deadline_s(None))
        fields |= {"after": place, "wait": limits.WAIT_MAX_S}
        return Request(fields, self._deadline_s(None) + limits.WAIT_MAX_S)


def created_of(message: Result) -> Created:
    return Created(
        id=message.id, epoch=message.epoch, revision=message.revision, created=message.created
    )


def stored_of(message: Result) -> Stored:
    return Stored(
        id=message.id, revision=message.revision, due_ms=message.due_ms, parked=message.parked
    )


def view_of_new(held: Held, fields: Fields) -> SessionView:
    """The view of a session that was just created, built from the request."""
    data: bytes = fields["data"]
    return SessionView(
        id=held.id,
        theme=fields["theme"],
        key=fields.get("key"),
        group=fields.get("group", ""),
        phase="active",
        epoch=held.epoch,
        revision=held.revision,
        attempts=1,
        priority=fields.get("priority", 128),
        created_ms=0,
        updated_ms=0,
        due_ms=None,
        lease_ms=round(held.lease_s * 1000),
        deadline_ms=None,
        size_bytes=len(data),
        traceparent=fields.get("traceparent", ""),
        tracestate=fields.get("tracestate", ""),
        chunks=(data,) if data else (),
    )


def resumed(request: Request) -> Held:
    """The session that was resumed. Raises `RequestError`."""
    for answer in request.results:
        if answer.error is not None:
            raise _request_error(answer.error)
    [(held, _)] = request.given
    return held


def session_of(message: Message) -> SessionView:
    """The session that was read. Raises `ProtocolError`."""
    if message.session is None:
        raise ProtocolError("the response to `get` has no session")
    return message.session


class Operations(LazyBase):
    """Collects the operations of a transaction."""

    _name = "txn"
    _waits_for_room = True  # see `Request.waits_for_room`

    def __init__(
        self, bridge: Callable[[], Bridge], calls: Calls, key: str | None, timeout: Seconds | None
    ) -> None:
        """Call `Client.txn` instead."""
        self._bridge = bridge
        self._calls = calls
        self._key = key
        self._timeout = timeout
        self._fields: list[Fields] = []
        self._sessions: list[HeldSession] = []
        self.results: tuple[Created | Stored | int, ...] = ()
        self._is_committed = False

    async def _commit(self) -> tuple[Created | Stored | int, ...]:
        await self._check_cluster()
        request = self._close()
        consumers = {held.consumer for held in request.held}
        if len(consumers) > 1:
            raise ValueError("one client or worker must hold all sessions of a transaction")

        # Only the holder's thread may use its connection, even if another client began this.
        bridge = self._bridge()
        if self._sessions and self._sessions[0]._core is not bridge.core:
            bridge = type(bridge)(self._sessions[0]._core)

        try:
            await bridge.ask(request, consumers.pop() if consumers else None)
        except RitornelloError as error:
            # The transaction can be committed again, unless it may have been done.
            self._is_committed = error.outcome is Outcome.UNKNOWN
            for session in self._sessions:
                session._catch_up(request)
            raise

        self.results = tuple(map(_result, self._fields, request.results))
        for session in dict.fromkeys(self._sessions):
            session._keep_up(self._fields)
        return self.results

    def _close(self) -> Request:
        """End the collection. The caller must send the returned request."""
        self._check_open()
        self._is_committed = True
        self._is_used = True
        return self._request()

    def _check_open(self) -> None:
        if self._is_committed:
            raise RuntimeError("the transaction was already committed: begin a new one")

    def _request(self) -> Request:
        if not self._fields:
            raise ValueError("a transaction needs at least one operation")
        inboxes = {session.id: session._inbox for session in self._sessions}
        for operation in self._fields:
            if "epoch" in operation:
                inboxes[operation["id"]].cover(operation)

        fields = {"op": "txn", "operations": self._fields}
        request = self._calls.once(fields, self._key, self._timeout)

        seen_failures: dict[Held, int] = {}
        for session in self._sessions:
            held = session._core_held
            seen_failures[held] = max(seen_failures.get(held, 0), session._seen_failures)
        request.held = tuple(seen_failures)
        request.seen_failures = tuple(seen_failures.values())
        request.waits_for_room = self._waits_for_room
        return request

    async def _check_cluster(self) -> None:
        """Raise ValueError if this client uses another cluster than the holder of the sessions.

        If the two clients share no address, each reads the same session, and the answers are
        compared. The session's id alone is not enough, because ids repeat between clusters.
        """
        if not self._sessions:
            return
        session = self._sessions[0]
        bridge = self._bridge()
        if not set(bridge.core.urls).isdisjoint(session._bridge.core.urls):
            return

        identity = await self._identify(session._bridge, session.id)
        if identity is not None and identity != await self._identify(bridge, session.id):
            raise ValueError(
                "the sessions are in another cluster, not in this client's: begin the "
                "transaction with the client that holds them"
            )

    async def _identify(self, bridge: Bridge, id: str) -> tuple[int, int, str | None] | None:
        """Read what distinguishes a session from those of other clusters. None if it is missing."""
        request = self._calls.get(id, stale=False, timeout=self._timeout)
        try:
            view = session_of(await bridge.ask(request))
        except SessionNotFound:
            return None
        return view.created_ms, view.theme, view.key

    @overload
    def new(
        self,
        theme: Theme,
        data: Value = b"",
        *,
        after: Seconds = 0,
        key: str | None = None,
        priority: int | None = None,
        on_conflict: OnConflict = "reject",
        trace: Trace | None = None,
        group: str | None = None,
    ) -> None: ...

    @overload
    def new(
        self,
        theme: TakesPayload[T],
        data: T,
        *,
        after: Seconds = 0,
        key: str | None = None,
        priority: int | None = None,
        on_conflict: Literal["reject", "return_existing"] = "reject",
        trace: Trace | None = None,
        group: str | None = None,
    ) -> None: ...

    def new(
        self,
        theme: Theme | TakesPayload[Any],
        data: Any = b"",
        *,
        after: Seconds = 0,
        key: str | None = None,
        priority: int | None = None,
        on_conflict: OnConflict = "reject",
        trace: Trace | None = None,
        group: str | None = None,
    ) -> None:
        """Create a session that is due now, or later if `after` is given.

        Instead of a theme and data, you can pass a `TypedHandler` and its payload.
        """
        self._check_open()
        checksum = ""
        if isinstance(theme, TakesPayload):
            theme, data = theme._theme_and_data(data, on_conflict, group)
            checksum = "" if key is None else checksum_of(data)
        self._fields.append(
            build.new(
                theme,
                data,
                key=key,
                priority=priority,
                after=after,
                on_conflict=on_conflict,
                trace=self._calls.trace(trace),
                group=group,
                checksum=checksum,
            )
        )

    def _add_built(self, operations: Iterable[Fields]) -> None:
        self._fields += operations

    def _link(self, parent: str, *, follows: bool) -> None:
        """Keep the results of all new sessions while `parent` is open.

        With `follows`, they are jobs that the server cancels together with the parent.
        """
        children = [
            {"theme": operation["theme"], "key": operation["key"]} for operation in self._fields
        ]
        self._fields.append({"op": "link", "id": parent, "to": children})
        if follows:
            self._fields[-1]["follows"] = True

    def append(self, session: HeldSession | Target, data: Value) -> None:
        """Add a chunk."""
        self._add("append", session, {"data": build.progress_of(data)})

    def replace(self, session: HeldSession | Target, data: Value) -> None:
        """Replace all chunks with a single chunk."""
        encode = session._replacement_of if isinstance(session, HeldSession) else build.progress_of
        self._add("replace", session, {"data": encode(data)})

    def touch(self, session: HeldSession) -> None:
        """Report progress."""
        self._add("touch", session, {})

    def remove(self, session: HeldSession | Target) -> None:
        """Delete a session."""
        if isinstance(session, HeldSession):
            session._check_payloads_read()
        self._add("remove", session, {})

    def store(
        self, session: HeldSession | Target, after: Seconds | None = None, *, reason: str = ""
    ) -> None:
        """Reschedule a session for later redelivery."""
        self._add("store", session, build.store({}, after, "requested", reason))

    def park(self, session: HeldSession, reason: str = "") -> None:
        """Park (dead-letter) a session."""
        self._add("park", session, {"reason": build.reason_of(reason)})

    def unpark(self, target: Target) -> None:
        """Make a parked session due now."""
        self._add("unpark", target, {})

    def _add(self, op: str, session: HeldSession | Target, fields: Fields) -> None:
        self._check_open()
        if isinstance(session, HeldSession):
            self._sessions.append(session)
            if op in VERDICT_OPS:
                session._has_tried_verdict = True
            target_fields = {"id": session.id, "epoch": session.epoch}
        else:
            target_fields = build.target_of(session)
        self._fields.append({"op": op, **target_fields, **fields})


def _result(fields: Fields, result: Result) -> Created | Stored | int:
    match fields["op"]:
        case "new":
            return created_of(result)
        case "store" | "unpark":
            return stored_of(result)
        case _:
            return result.revision
