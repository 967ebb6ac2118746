"""Answers to clients, over HTTP and WebSockets, in JSON or msgpack.

`seq` is the number of a WebSocket request, and absent over HTTP. Times are in milliseconds since
1970, by the cluster's clock.
"""

from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Raw, Struct, UnsetType, defstruct, structs

from ritornello_runs.answers import NO_VALUE

Seq = int | UnsetType
AsJson = Annotated[Raw, Meta(description="The data, if it is JSON and not sealed. Not in msgpack.")]


class _Numbered(Struct, kw_only=True):
    seq: Seq = UNSET


class CreatedAnswer(_Numbered, kw_only=True):
    """Response to New. Unless the caller holds the session, `epoch` is 0 and `lease_ms` absent."""

    id: str
    epoch: int
    revision: int
    created: bool
    lease_ms: int | UnsetType = UNSET
    note: str | UnsetType = UNSET  # a hint, if the request may be a mistake


class RevisionAnswer(_Numbered, kw_only=True):
    """Response to a change of a session, or to Touch."""

    revision: int
    dropped_messages: int | UnsetType = UNSET  # discarded by a removal without an epoch
    resent_messages: int | UnsetType = UNSET  # sent again, to the next session with the key
    note: str | UnsetType = UNSET


class StoredAnswer(_Numbered, kw_only=True):
    """Response to Store and Unpark: the session is stored until `due_ms`, or parked."""

    id: str
    revision: int
    due_ms: int
    parked: bool


class CancelledAnswer(_Numbered, kw_only=True):
    """Response to Cancel. Unless the job is `removed`, its holder was asked to stop."""

    id: str
    removed: bool
    dropped_messages: int | UnsetType = UNSET


class SentAnswer(_Numbered, kw_only=True):
    """Response to Send: the message's number, from 0, and whether Send created the session."""

    id: str
    number: int
    created: bool
    sealed: bool | UnsetType = UNSET  # true if the session is a sealed run
    note: str | UnsetType = UNSET


LinkedPhase = Literal["open", "done", "parked", "removed", "published"]


class LinkedView(Struct, kw_only=True):
    """A session that Link has named. `id` is empty if no session has the key."""

    id: str
    phase: LinkedPhase
    at_ms: int | UnsetType = UNSET  # when it ended, or published the value
    own: bool | UnsetType = UNSET  # true if one transaction has created the session and the link
    data: bytes | UnsetType = UNSET  # the result or the value; absent in a transaction


class LinkedAnswer(_Numbered, kw_only=True):
    """Response to Link: its sessions, in order. If their data is large, only the first ones."""

    linked: list[LinkedView]


class DoneAnswer(_Numbered, kw_only=True):
    """Response to a successful request that has no result."""


class OutputAnswer(_Numbered, kw_only=True):
    """Response to Follow: chunks of live output, and how many are missing before them."""

    id: str
    output: list[Any]
    missed: int | None  # None: chunks may be missing, but their number is unknown
    place: str
    ended: str | UnsetType = UNSET


class HeldAnswer(_Numbered, kw_only=True):
    """Response to Heartbeat: how many sessions the consumer holds, and the cluster's time."""

    held: int
    now_ms: int


class DeclinedAnswer(_Numbered, kw_only=True):
    """Response to Decline."""

    workers: int


class AcquiredAnswer(_Numbered, kw_only=True):
    """Response to Take in a transaction, without the session's data."""

    id: str
    epoch: int
    revision: int
    lease_ms: int | UnsetType = UNSET


class CauseView(Struct, kw_only=True):
    """A history entry: why a session stopped being active, and how many times in a row."""

    cause: str
    reason: str
    times: int
    first_ms: int
    last_ms: int


class MessageView(Struct, kw_only=True):
    """A message to a session."""

    number: int  # position among the session's messages, from 0
    name: str
    data: bytes
    at_ms: int | UnsetType = UNSET  # when it arrived; absent if that was before level 6
    json: AsJson = NO_VALUE  # only over HTTP


PhaseName = Literal["stored", "ready", "active", "parked", "done"]


class SessionView(Struct, kw_only=True):
    """A session. Lists omit its data.

    Its first chunk is also in `payload`, or in `result` once the session is done.
    """

    id: str
    theme: int
    theme_name: str | UnsetType = UNSET
    key: str | None
    group: str | UnsetType = UNSET  # absent if the session has no group
    phase: PhaseName
    held_back: str | UnsetType = UNSET  # the pause or limit that keeps a ready session waiting
    epoch: int
    revision: int
    attempts: int
    priority: int
    created_ms: int
    updated_ms: int
    due_ms: int | None  # null unless the session is stored or ready
    lease_ms: int | None  # null unless the session is active
    deadline_ms: int | None  # when the lease of an active session expires without a heartbeat
    size_bytes: int  # size of all chunks, messages and values
    traceparent: str | UnsetType = UNSET  # trace of the request that created the session, if known
    tracestate: str | UnsetType = UNSET
    checksum: str | UnsetType = UNSET  # absent unless the creator sent a checksum
    history: list[CauseView]
    payload: AsJson = NO_VALUE  # only over HTTP, like `result`
    result: AsJson = NO_VALUE
    chunks: list[bytes] | UnsetType = UNSET
    messages: list[MessageView] | UnsetType = UNSET  # absent if there are no messages
    timed_out: bool | UnsetType = UNSET  # its wait has ended before a message; only in deliveries
    starts: list[bytes] | UnsetType = UNSET  # the kept `start` of messages; only in whole reads
    value: bytes | UnsetType = UNSET  # the value that was asked for, if the session has it
    worker: str | UnsetType = UNSET  # name of the registered worker that holds it; only in reads


class SessionAnswer(_Numbered, kw_only=True):
    """A session that was read or acquired."""

    session: SessionView


class SessionsAnswer(_Numbered, kw_only=True):
    """Sessions that were acquired; empty if none became due before the timeout."""

    sessions: list[SessionView]


# The OpenAPI document has one structure with the fields of all results, because generated clients
# could not tell the results apart.
_RESULTS = (
    CreatedAnswer,
    RevisionAnswer,
    StoredAnswer,
    SentAnswer,
    AcquiredAnswer,
    LinkedAnswer,
    CancelledAnswer,
)
_FIELDS = {
    field.name: field.type | UnsetType for kind in _RESULTS for field in structs.fields(kind)
}
TxnResult = defstruct(
    "TxnResult",
    [(name, type_, UNSET) for name, type_ in _FIELDS.items()],
    namespace={"__doc__": "The result of one operation. Its fields depend on the operation."},
)
OneResult = Annotated[Any, Meta(extra_json_schema={"$ref": "#/components/schemas/TxnResult"})]


class TxnAnswer(_Numbered, kw_only=True):
    """Response to a transaction: the results of its operations, in order."""

    results: list[OneResult]
    note: str | UnsetType = UNSET


Answer = Any  # any of the answers above
