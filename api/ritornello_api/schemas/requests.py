"""Requests of clients, over HTTP and WebSockets, and how they become operations.

A request over a WebSocket, an operation of a transaction and the body of an HTTP request are the
same structures, in JSON or msgpack, and the OpenAPI document is generated from them. Data is bytes:
in JSON as Base64 (RFC 4648, 4), or as plain text in `text` instead of `data`. Times are seconds, or
texts such as `5m`. A session is named by its `id`, or by `theme` and `key`.

Requests do not contain the name of the consumer; the caller of `encoded` adds it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, get_args

from msgspec import Meta, Struct

from ritornello_api.schemas import payload_checksums, tracecontext
from ritornello_api.schemas.conversions import (
    SECONDS_MAX,
    chunk_of,
    key_of,
    may_be_date,
    optional_ms,
    seconds_to_ms,
    session_of,
    trace_of,
)
from ritornello_api.schemas.identifiers import (
    SESSION_TEXT_MAX,
    SESSION_TEXT_PATTERN,
    THEME_PATTERN,
    session_number,
)
from ritornello_api.schemas.problems import NoRecipient, bad_request, refusal
from ritornello_api.schemas.reserved import RESERVED_THEME, check_message
from ritornello_api.schemas.times import TIME_PATTERN, is_date
from ritornello_state import Cause, OnConflict, Operation, encode_fields
from ritornello_state import operations as op
from ritornello_state.codec import ARRAY_LENGTH_MAX
from ritornello_state.errors import Failure, SessionNotFound, TxnAborted
from ritornello_state.limits import (
    DAY_MS,
    LINK_TARGETS_MAX,
    NAME_CHARS_MAX,
    PRIORITY_DEFAULT,
    PRIORITY_MAX,
    THEME_MAX,
)
from ritornello_state.operations import Target
from ritornello_state.parents import with_parent
from ritornello_state.parked_messages import UNRECEIVED
from ritornello_system.times import DURATION_PATTERN

Fields = tuple[Any, ...]

IDEMPOTENCY_S = DAY_MS / 1000  # how long an idempotency key is remembered by default
_REMEMBER_MAX_MS = 7 * DAY_MS
_TIME_CHARS_MAX = 100

if TYPE_CHECKING:
    Theme = int  # `sessions.theme_names` replaces names with numbers before other code runs
else:
    Theme = Annotated[
        Annotated[int, Meta(ge=0, le=THEME_MAX)]
        | Annotated[str, Meta(extra_json_schema={"pattern": THEME_PATTERN})],
        Meta(title="Theme", description="The name or the number of a theme."),
    ]
# The pattern is only for the OpenAPI document, since checking it takes longer than all other work.
SessionId = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=SESSION_TEXT_MAX,
        extra_json_schema={"pattern": SESSION_TEXT_PATTERN},
    ),
]
Key = Annotated[str, Meta(min_length=1, max_length=4096)]
Epoch = Annotated[int, Meta(ge=1, le=2**63 - 1)]
Revision = Annotated[int, Meta(ge=1, le=2**63 - 1)]
Priority = Annotated[int, Meta(ge=0, le=PRIORITY_MAX)]
TimeText = Annotated[
    str, Meta(max_length=_TIME_CHARS_MAX, extra_json_schema={"pattern": TIME_PATTERN})
]
Seconds = Annotated[
    Annotated[float, Meta(ge=0, le=SECONDS_MAX)] | TimeText,
    Meta(title="Seconds", description="Seconds, or text such as `5m` or `2030-01-31T09:00Z`."),
]
RememberSeconds = Annotated[float, Meta(gt=0, le=_REMEMBER_MAX_MS / 1000)] | TimeText
Count = Annotated[int, Meta(ge=1, le=16_384)]
Reason = Annotated[str, Meta(max_length=4096)]
WholeNumber = Annotated[int, Meta(ge=0, le=2**53)]
Handled = Annotated[
    WholeNumber,
    Meta(description="The number of the last message that you have handled, plus 1; 0 for none."),
]
Received = Annotated[
    list[WholeNumber],
    Meta(
        max_length=ARRAY_LENGTH_MAX,
        description="The numbers of the messages that you have received.",
    ),
]
MessageName = Annotated[str, Meta(min_length=1, max_length=4096)]
Group = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
ValueName = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
# Our own code checks these patterns, because Python's `$` allows a newline at the end.
TraceParent = Annotated[str, Meta(extra_json_schema={"pattern": tracecontext.PARENT_PATTERN})]
Checksum = Annotated[str, Meta(extra_json_schema={"pattern": payload_checksums.PATTERN})]
TraceState = Annotated[
    str,
    Meta(
        max_length=tracecontext.STATE_CHARS_MAX,
        extra_json_schema={"pattern": tracecontext.STATE_PATTERN},
    ),
]
ConnectionName = Annotated[str, Meta(min_length=1, max_length=256)]
IdempotencyKey = Annotated[str, Meta(min_length=1, max_length=4096)]

_CAUSES = {"requested": Cause.REQUESTED, "failed": Cause.FAILED, "shutdown": Cause.SHUTDOWN}
_GROUP_CAUSES = {"requested": Cause.PAUSES_GROUP, "shutdown": Cause.POSTPONES_GROUP}
_CONFLICTS = {choice.name.lower(): choice for choice in OnConflict}

CauseName = Literal["requested", "failed", "shutdown"]
ConflictName = Literal["reject", "return_existing", "bring_forward"]
PageSize = Annotated[int, Meta(ge=1, le=1000)]
ConsumerName = Annotated[str, Meta(pattern="^[A-Za-z0-9._-]{1,64}$")]
IdempotencyHeader = Annotated[str, Meta(min_length=1, max_length=256)]
Consistency = Literal["linearizable", "stale"]
Duration = float | Annotated[str, Meta(pattern=DURATION_PATTERN)]


class Request(
    Struct,
    tag_field="op",
    forbid_unknown_fields=True,
    omit_defaults=True,
    kw_only=True,
    gc=False,
):
    """Base of all requests. Unknown fields are refused, not ignored."""

    seq: Annotated[int, Meta(ge=0, le=2**53)] = 0
    idempotency_key: IdempotencyKey | None = None
    remember_for: RememberSeconds = IDEMPOTENCY_S  # how long to remember the idempotency key

    becomes: ClassVar[type[Operation]]

    @property
    def theme(self) -> object:
        """The number or the name of the theme; None for requests without a theme."""
        return None

    @property
    def targets(self) -> tuple[Target, ...]:
        """The sessions that the request names. Raises `Refusal`."""
        return ()

    @property
    def weight(self) -> int:
        """How many operations the request counts as in a batch."""
        return 1

    @property
    def may_have_date(self) -> bool:
        """Whether the request may make a session due at a date: see `Gateway.request_tick`."""
        return False

    def fields(self, consumer: bytes | None) -> Fields:
        """The fields of the operation. Raises `Refusal`."""
        raise NotImplementedError

    def encoded(self, consumer: bytes | None) -> bytes:
        """The operation's bytes, wrapped in `Idempotent` if there is an idempotency key."""
        return self._encode(self.fields(consumer))

    def _encode(self, fields: Fields) -> bytes:
        if self.idempotency_key is None:
            return encode_fields(self.becomes, fields)
        remember_ms = max(seconds_to_ms(self.remember_for), 1)
        if remember_ms > _REMEMBER_MAX_MS:
            raise bad_request("`remember_for` can be at most 7 days")
        self.refuse_dates()
        key = key_of(self.idempotency_key)
        until_used = int(getattr(self, "until_used", False))
        inner = (self.becomes.code, *fields)
        return encode_fields(op.Idempotent, (key, remember_ms, inner, until_used))

    def refuse_dates(self) -> None:
        """Raise `Refusal` if a time is a date, which an idempotency key does not allow."""
        for name in ("repeat_after", "keep"):
            time = getattr(self, name, None)
            if isinstance(time, str) and is_date(time):
                raise bad_request(
                    f"`{name}` cannot be a date in a request with an idempotency key, because a "
                    "repeated request would differ: write seconds, or a duration such as 5m"
                )


class Targeted(Request, kw_only=True):
    """Base of requests for one session."""

    id: SessionId | None = None
    theme: Theme | None = None
    key: Key | None = None

    def fields_on(self, target: Target, consumer: bytes | None) -> Fields:
        """Like `fields`, for the session `target`."""
        raise NotImplementedError

    def fields(self, consumer: bytes | None) -> Fields:
        return self.fields_on(self.target, consumer)

    def encoded_on(self, target: Target, consumer: bytes | None) -> bytes:
        """Like `encoded`, for the session `target`."""
        return self._encode(self.fields_on(target, consumer))

    @property
    def target(self) -> Target:
        """The session. Raises `Refusal`."""
        if self.id is not None:
            if self.theme is not None or self.key is not None:
                raise bad_request("name the session by `id`, or by `theme` and `key`, not by both")
            return session_of(self.id)
        if self.theme is None or self.key is None:
            raise bad_request("name the session by `id`, or by `theme` and `key`")
        return self.theme, key_of(self.key)

    @property
    def targets(self) -> tuple[Target, ...]:
        return (self.target,)


class HolderRequest(Targeted, kw_only=True):
    """Base of the requests that the holder of a session sends.

    Each subclass has a field `epoch`, with which the client can prove that it holds the session.
    """

    # Number of errors that the client has received for its requests about this session, over this
    # connection and in this epoch.
    heard: Annotated[int, Meta(ge=0, le=2**53)] | None = None


class New(Request, tag="new", kw_only=True):
    """Create a session: stored for a worker with `repeat_after`, or active with `hold`."""

    becomes: ClassVar[type[Operation]] = op.New
    theme: Theme
    key: Key | None = None
    data: bytes = b""
    text: str | None = None
    priority: Priority = PRIORITY_DEFAULT
    repeat_after: Seconds | None = None
    hold: bool = False  # over HTTP, a request needs either this or `repeat_after`
    on_conflict: ConflictName = "reject"
    group: Group | None = None  # the theme can limit the active sessions of each group
    until_used: bool = False  # set only in the first copy of a request; see `Idempotent`
    traceparent: TraceParent | None = None  # W3C Trace Context, which the session keeps
    tracestate: TraceState | None = None
    parent: SessionId | None = None  # the run whose erasure also erases this session
    checksum: Checksum | None = None  # identifies the data; only producers compare it

    @property
    def may_have_date(self) -> bool:
        return may_be_date(self.repeat_after)

    def fields(self, consumer: bytes | None, *, follows: bool = False) -> Fields:
        if self.until_used and self.idempotency_key is None:
            raise bad_request("`until_used` needs an `idempotency_key`")
        if self.hold and self.repeat_after is not None:
            raise bad_request("send either `repeat_after` or `hold`, not both")
        if self.theme == UNRECEIVED:
            raise refusal("forbidden", RESERVED_THEME)
        group = () if self.group is None else (self.group,)
        trace = trace_of(self.traceparent, self.tracestate or "")
        if self.checksum is not None:
            if not payload_checksums.is_checksum(self.checksum):
                raise bad_request("`checksum` must have 16 hexadecimal digits, in lower case")
            trace = payload_checksums.with_checksum(trace, self.checksum)
        if self.parent is not None:
            trace = with_parent(trace, session_of(self.parent), follows=follows)

        return (
            self.theme,
            None if self.key is None else key_of(self.key),
            chunk_of(self.data, self.text),
            self.priority,
            optional_ms(self.repeat_after),
            _CONFLICTS[self.on_conflict],
            consumer,
            trace,
            *group,
        )


class _Writing(HolderRequest, kw_only=True):
    """Base of requests that write a chunk."""

    epoch: Epoch | None = None
    data: bytes = b""
    text: str | None = None
    if_revision: Revision | None = None

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        chunk = chunk_of(self.data, self.text)
        return target, self.epoch, chunk, self.if_revision


class Append(_Writing, tag="append", kw_only=True):
    """Add a chunk."""

    becomes: ClassVar[type[Operation]] = op.Append


class Replace(_Writing, tag="replace", kw_only=True):
    """Replace all chunks with one."""

    becomes: ClassVar[type[Operation]] = op.Replace
    # The messages to forget.
    taken: Annotated[list[WholeNumber], Meta(max_length=ARRAY_LENGTH_MAX)] | None = None

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        fields = super().fields_on(target, _consumer)
        return (*fields, tuple(self.taken)) if self.taken else fields


class Remove(HolderRequest, tag="remove", kw_only=True):
    """Remove a session."""

    epoch: Epoch | None = None
    if_revision: Revision | None = None
    handled: Handled | None = None
    received: Received | None = None

    @property
    def becomes(self) -> type[Operation]:  # type: ignore[override]
        if self.received is not None:
            return op.Received
        return op.Remove if self.handled is None else op.Handled

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        fields = target, self.epoch, self.if_revision
        if self.received is not None:
            return _inside_received(self, op.Remove, fields)
        return fields if self.handled is None else _inside_handled(self, op.Remove, fields)


class Store(HolderRequest, tag="store", kw_only=True):
    """Store a session for `repeat_after` or, with `handled` or `seen`, until a message arrives.

    `data` or `text` replaces its chunks in the same step.
    """

    epoch: Epoch | None = None
    data: bytes = b""
    text: str | None = None
    repeat_after: Seconds | None = None
    cause: CauseName = "requested"
    reason: Reason = ""
    if_revision: Revision | None = None
    seen: WholeNumber | None = None  # how many of the session's messages the holder knows
    pause_group: bool = False  # hand out no session of its group until this one is due
    handled: Handled | None = None
    park_message: WholeNumber | None = None  # the number of a message that the holder cannot read

    @property
    def becomes(self) -> type[Operation]:  # type: ignore[override]
        if self.park_message is not None:
            return op.ParkMessage
        if self.data or self.text is not None:
            return op.Saving
        if self.handled is not None:
            return op.Handled
        return op.Store if self.seen is None else op.Await

    @property
    def may_have_date(self) -> bool:
        return may_be_date(self.repeat_after)

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        if self.park_message is not None:
            return self._parking_fields(target)
        if self.data or self.text is not None:
            return self._saving_fields(target)
        if self.handled is None:
            return self._own_fields(target)
        if self.cause != "requested" or self.pause_group:
            raise bad_request(
                "`handled` cannot be combined with `cause` or `pause_group`: leave it out, and the "
                "messages come again"
            )
        return _inside_handled(self, op.Store, self._own_fields(target))

    def _parking_fields(self, target: Target) -> Fields:
        if self.epoch is None or self.cause != "shutdown":
            raise bad_request("`park_message` needs `epoch` and the cause `shutdown`")
        others = self.text, self.repeat_after, self.if_revision, self.seen, self.handled
        if self.data or self.pause_group or any(other is not None for other in others):
            raise bad_request("`park_message` takes only `epoch`, `cause` and `reason`")
        return target, self.epoch, self.park_message, self.reason

    def _saving_fields(self, target: Target) -> Fields:
        if self.epoch is None:
            raise bad_request("a `store` with data needs the `epoch` that you got with the session")
        if self.cause != "requested" or self.pause_group or self.seen is not None:
            raise bad_request("data cannot be combined with `cause`, `pause_group` or `seen`")

        chunk = chunk_of(self.data, self.text)
        if not chunk:
            raise bad_request("`text` is empty: leave it out to keep the session's data")
        after_ms = optional_ms(self.repeat_after)
        return target, self.epoch, chunk, self.handled, after_ms, self.reason, self.if_revision

    def _own_fields(self, target: Target) -> Fields:
        if self.pause_group and (
            self.epoch is None
            or self.repeat_after is None
            or self.seen is not None
            or self.cause not in _GROUP_CAUSES
        ):
            raise bad_request(
                "`pause_group` needs `epoch` and `repeat_after`, and cannot be combined with "
                "`seen` or the cause `failed`"
            )
        if self.seen is not None:
            if self.cause != "requested" or self.reason or self.if_revision is not None:
                raise bad_request(
                    "`seen` cannot be combined with `cause`, `reason` or `if_revision`"
                )
            return target, self.epoch, self.seen, optional_ms(self.repeat_after)
        return (
            target,
            self.epoch,
            optional_ms(self.repeat_after),
            _GROUP_CAUSES[self.cause] if self.pause_group else _CAUSES[self.cause],
            self.reason,
            self.if_revision,
        )


class Finish(HolderRequest, tag="finish", kw_only=True):
    """End a session with a result, which is retained for `keep`: a day by default."""

    epoch: Epoch
    data: bytes = b""
    text: str | None = None
    keep: Seconds = 86_400.0
    seen: WholeNumber | None = None  # number of seen messages; Finish is refused if there are more
    handled: Handled | None = None
    received: Received | None = None

    @property
    def becomes(self) -> type[Operation]:  # type: ignore[override]
        if self.received is not None:
            return op.Received
        return op.Finish if self.handled is None else op.Handled

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        fields = (
            target,
            self.epoch,
            chunk_of(self.data, self.text),
            optional_ms(self.keep),
            self.seen,
        )
        if self.received is not None:
            return _inside_received(self, op.Finish, fields)
        return fields if self.handled is None else _inside_handled(self, op.Finish, fields)


def _inside_handled(
    verdict: Remove | Store | Finish, kind: type[Operation], fields: Fields
) -> Fields:
    """The fields of the `Handled` that wraps the operation of a verdict. Raises `Refusal`."""
    if verdict.epoch is None:
        raise bad_request("`handled` needs the `epoch` that you got with the session")
    if not isinstance(verdict, Remove) and verdict.seen is not None:
        raise bad_request("send `handled` or `seen`, not both")
    return verdict.handled, (kind.code, *fields)


def _inside_received(verdict: Remove | Finish, kind: type[Operation], fields: Fields) -> Fields:
    """The fields of the `Received` that wraps the operation of an end. Raises `Refusal`."""
    if verdict.epoch is None:
        raise bad_request("`received` needs the `epoch` that you got with the session")
    if verdict.handled is not None:
        raise bad_request("send `handled` or `received`, not both")
    return tuple(verdict.received or ()), (kind.code, *fields)


class Send(Targeted, tag="send", kw_only=True):
    """Send a message to a session; with `start`, create the session if it is missing."""

    becomes: ClassVar[type[Operation]] = op.Send
    name: MessageName
    data: bytes = b""
    text: str | None = None
    start: bytes | None = None  # first chunk of the new session
    group: Group | None = None  # the new session's group; by default, the previous result's

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        if self.start is not None and isinstance(target, int):
            raise bad_request("`start` needs `theme` and `key`: an `id` cannot name a new session")
        if self.group is not None and self.start is None:
            raise bad_request("`group` is for a new session, so it needs `start`")
        if isinstance(target, tuple) and target[0] == UNRECEIVED:
            raise refusal("forbidden", RESERVED_THEME)

        data = chunk_of(self.data, self.text)
        check_message(self.name, data)
        group = () if self.group is None else (self.group,)
        return target, self.name, data, self.start, *group


class Keyed(Struct, forbid_unknown_fields=True, kw_only=True, gc=False):
    """The session that has this key."""

    theme: Theme
    key: Key


class Link(Targeted, tag="link", kw_only=True):
    """Link this session to others, to retain their results and read their status."""

    becomes: ClassVar[type[Operation]] = op.Link
    to: Annotated[
        list[Annotated[SessionId | Keyed, Meta(title="LinkTarget")]],
        Meta(max_length=LINK_TARGETS_MAX),
    ]
    notice: bool = False  # send this session a message when one of them ends
    value: ValueName | None = None  # read this value, not the result
    follows: bool = False  # cancel the jobs that this transaction creates together with this run

    @property
    def children(self) -> tuple[Target, ...]:
        """The sessions in `to`. Raises `Refusal`."""
        return tuple(
            session_of(child) if isinstance(child, str) else (child.theme, key_of(child.key))
            for child in self.to
        )

    @property
    def targets(self) -> tuple[Target, ...]:
        return (self.target, *self.children)

    @property
    def weight(self) -> int:
        return max(len(self.to), 1)

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        follows = (1,) if self.follows else ()
        return target, self.children, int(self.notice), self.value or "", *follows


class Publish(HolderRequest, tag="publish", kw_only=True):
    """Set a named value of a session that you hold."""

    becomes: ClassVar[type[Operation]] = op.Publish
    epoch: Epoch
    name: ValueName
    data: bytes = b""
    text: str | None = None

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        return target, self.epoch, self.name, chunk_of(self.data, self.text)


class SetValues(HolderRequest, tag="set_values", kw_only=True):
    """Set named values of a session. Null deletes a value."""

    becomes: ClassVar[type[Operation]] = op.SetValues
    epoch: Epoch | None = None
    # The log cannot decode a longer array.
    values: Annotated[dict[ValueName, bytes | None], Meta(max_length=ARRAY_LENGTH_MAX)]

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        return target, self.epoch, tuple(self.values.items())


class ResetFailures(HolderRequest, tag="reset_failures", kw_only=True):
    """Reset the failure count of a session that you hold to 0."""

    becomes: ClassVar[type[Operation]] = op.ResetFailures
    epoch: Epoch

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        return target, self.epoch


class Touch(HolderRequest, tag="touch", kw_only=True):
    """Renew the lease of a session and report progress. The sender becomes its holder."""

    becomes: ClassVar[type[Operation]] = op.Touch
    epoch: Epoch

    def fields_on(self, target: Target, consumer: bytes | None) -> Fields:
        return target, self.epoch, consumer


class Park(HolderRequest, tag="park", kw_only=True):
    """Park (dead-letter) an active session."""

    becomes: ClassVar[type[Operation]] = op.Park
    epoch: Epoch
    reason: Reason = ""
    if_revision: Revision | None = None

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        return target, self.epoch, self.reason, self.if_revision


class Unpark(Targeted, tag="unpark", kw_only=True):
    """Make a parked session due now."""

    becomes: ClassVar[type[Operation]] = op.Unpark
    if_revision: Revision | None = None

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        return target, self.if_revision


class Cancel(Targeted, tag="cancel", kw_only=True):
    """Cancel a job. The holder of an active one is only asked to stop, unless `force` is set."""

    becomes: ClassVar[type[Operation]] = op.Cancel
    force: bool = False
    if_revision: Revision | None = None

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        return target, int(self.force), self.if_revision


class BringForward(Targeted, tag="bring_forward", kw_only=True):
    """Make a stored session due now. One that is already due keeps its place."""

    becomes: ClassVar[type[Operation]] = op.Store
    if_revision: Revision | None = None

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        return target, None, 0, Cause.REQUESTED, "", self.if_revision


class SetPriority(Targeted, tag="set_priority", kw_only=True):
    """Change the priority of a session that is not done."""

    becomes: ClassVar[type[Operation]] = op.SetPriority
    priority: Priority

    def fields_on(self, target: Target, _consumer: bytes | None) -> Fields:
        return target, self.priority


class Take(Targeted, tag="take", kw_only=True):
    """Acquire one stored session, due or not."""

    becomes: ClassVar[type[Operation]] = op.AcquireSession
    if_revision: Revision | None = None

    def fields_on(self, target: Target, consumer: bytes | None) -> Fields:
        return target, consumer, self.if_revision


class Acquire(Request, tag="acquire", kw_only=True):
    """Acquire up to `count` due sessions, and wait up to `wait` for the first one."""

    becomes: ClassVar[type[Operation]] = op.Acquire
    themes: Annotated[list[Theme], Meta(min_length=1, max_length=4096)]
    count: Count = 1
    wait: Seconds = 0.0

    def fields(self, consumer: bytes | None) -> Fields:
        return tuple(self.themes), self.count, consumer


TxnRequest = (
    New
    | Append
    | Replace
    | Remove
    | Store
    | Finish
    | Send
    | Touch
    | Park
    | Unpark
    | Cancel
    | SetPriority
    | Take
    | Link
    | Publish
    | SetValues
    | ResetFailures
)


def operations_of(kinds: Any) -> Any:  # noqa: ANN401 - types
    """The type of a transaction's list of operations."""
    operation: Any = Annotated[kinds, Meta(title="TxnOperation")]
    return Annotated[list[operation], Meta(min_length=1, max_length=4096)]


if TYPE_CHECKING:
    Operations = list[TxnRequest]
else:
    Operations = operations_of(TxnRequest)


class Txn(Request, tag="txn", kw_only=True):
    """Apply all operations atomically."""

    becomes: ClassVar[type[Operation]] = op.Txn
    operations: Operations

    @property
    def targets(self) -> tuple[Target, ...]:
        return tuple([target for operation in self.operations for target in operation.targets])

    @property
    def weight(self) -> int:
        return sum([operation.weight for operation in self.operations])

    @property
    def may_have_date(self) -> bool:
        return any(operation.may_have_date for operation in self.operations)

    def refuse_dates(self) -> None:
        for operation in self.operations:
            operation.refuse_dates()

    def fields(self, consumer: bytes | None) -> Fields:
        for position, operation in enumerate(self.operations):
            if operation.idempotency_key is not None or operation.seq:
                raise bad_request(
                    f"operation {position} has its own seq or idempotency key; "
                    "put them into the transaction"
                )
        # A link ends when its run restarts, so each job records that it follows the run.
        followed = {link.id for link in self.operations if type(link) is Link and link.follows}
        return (
            [
                (operation.becomes.code, *operation.fields(consumer, follows=True))
                if followed and type(operation) is New and operation.parent in followed
                else (operation.becomes.code, *operation.fields(consumer))
                for operation in self.operations
            ],
        )


class Part(NamedTuple):
    """What to read of a session instead of its chunks and all its messages."""

    messages_from: int | None
    value: str | None


def part_of(messages_from: int | None, value: str | None) -> Part | None:
    """The part that a read asks for; None for the whole session. Raises `Refusal`."""
    if messages_from is not None and value is not None:
        raise bad_request("ask for `messages_from` or for `value`, not for both")
    return None if messages_from is None and value is None else Part(messages_from, value)


class Get(Targeted, tag="get", kw_only=True):
    """Read a session, at once or when it is done, parked or removed."""

    consistency: Consistency = "linearizable"
    wait: Seconds = 0.0
    messages_from: WholeNumber | None = None  # read only the messages from this number on
    value: ValueName | None = None  # read only this value; `wait` also ends when it exists


class Held(Struct, forbid_unknown_fields=True, kw_only=True, gc=False):
    """A session that the client held over an earlier connection."""

    id: SessionId
    epoch: Epoch


class Resume(Request, tag="resume", kw_only=True):
    """Continue with sessions of an earlier connection."""

    sessions: Annotated[list[Held], Meta(min_length=1, max_length=4096)]
    # Names of the client's own connections over which it sent the same request, but got no answer.
    # If this list is present, even if empty, the sessions get new epochs.
    was: Annotated[list[ConnectionName], Meta(max_length=64)] | None = None
    messages: bool = False  # whether the server may push messages of the client's sessions


class Credit(Request, tag="credit", kw_only=True):
    """Let the server push up to `count` more sessions.

    From now on, only sessions of these themes are pushed.
    """

    themes: Annotated[list[Theme], Meta(max_length=4096)]
    count: Annotated[int, Meta(ge=0, le=16_384)] = 1
    messages: bool = False  # whether the server may push messages of the client's sessions


class Name(Request, tag="name", kw_only=True):
    """Tell the cluster the names of themes, so that it can show them."""

    themes: Annotated[list[Theme], Meta(max_length=4096)]


class Heartbeat(Request, tag="heartbeat", kw_only=True):
    """Renew the leases of all sessions of this connection."""


class Decline(Targeted, tag="decline", kw_only=True):
    """Report incompatible code for a run, and ask how many live workers may be compatible."""

    worker: Annotated[str, Meta(min_length=1, max_length=64)]  # the id that the worker declared
    # If the worker only lacks a patch or a step of the run, this is its name.
    unknown: Annotated[str, Meta(max_length=200)] = ""


class Stay(Targeted, tag="stay", kw_only=True):
    """Report that you cache a session after your next verdict."""

    epoch: Epoch
    seen: WholeNumber


class Emit(Targeted, tag="emit", kw_only=True):
    """Send live output of a session that you hold to its readers."""

    epoch: Epoch
    number: WholeNumber  # the number of the first chunk; each epoch begins with 0
    output: Annotated[list[Any], Meta(max_length=1024)]
    more: bool = False  # whether another `emit` follows in this epoch


class Follow(Targeted, tag="follow", kw_only=True):
    """Read the live output of a session."""

    after: Annotated[str, Meta(max_length=40)] | None = None  # `place` of the last answer
    wait: Seconds = 0.0


_OfRuns = Decline | Stay | Emit | Follow
_OfConnections = Resume | Credit | Name | Heartbeat
WebSocketRequest = TxnRequest | BringForward | Acquire | Txn | Get | _OfConnections | _OfRuns


@dataclass(frozen=True, slots=True)
class InvalidRequest:
    """An invalid request in a WebSocket frame."""

    seq: int
    problem: str
    theme: None = None
    held: frozenset[tuple[int, int]] = frozenset()  # see `held_by`


def held_by(operations: Iterable[Any]) -> frozenset[tuple[int, int]]:
    """The ids and epochs that a holder's operations name, even if these are invalid."""
    held = set()
    for operation in operations:
        # Only an invalid operation has its name as a field.
        name = getattr(operation, "op", op_name(type(operation)))
        if name in _HOLDER_OPS and operation.epoch:
            session_id = session_number(operation.id or "")
            if session_id is not None:
                held.add((session_id, operation.epoch))
    return frozenset(held)


def op_name(kind: type) -> str:
    """The name of a kind of request; `other` for invalid requests."""
    return str(getattr(getattr(kind, "__struct_config__", None), "tag", "other"))


def themes_of(request: Request) -> list[int]:
    """The themes in which a request creates or acquires sessions without naming them."""
    match request:
        case New():
            return [request.theme]
        case Acquire() | Credit():
            return request.themes
        case Txn():
            return [
                operation.theme for operation in request.operations if isinstance(operation, New)
            ]
        case _:
            return []


def epoch_of(request: Request) -> int | None:
    """The epoch in a request; None if the request has no epoch."""
    epoch: int | None = getattr(request, "epoch", None)
    return epoch


def with_advice(failure: Failure, operations: Sequence[Request]) -> Failure:
    """Advise `start` if a `send` among a request's operations has found no session."""
    if isinstance(failure, TxnAborted):
        failed = operations[failure.position : failure.position + 1]
        return TxnAborted(failure.position, with_advice(failure.cause, failed))
    if isinstance(failure, SessionNotFound) and operations and isinstance(operations[0], Send):
        return NoRecipient()
    return failure


_HOLDER_OPS = frozenset(
    op_name(kind) for kind in get_args(WebSocketRequest) if issubclass(kind, HolderRequest)
)
