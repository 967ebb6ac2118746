"""The rows of the outbox, and what a relay needs from their table."""

import json
import re
import time
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, NamedTuple, Protocol, cast
from uuid import uuid4

import msgspec

from ritornello import fields as build
from ritornello.app.base import AppBase
from ritornello.functions.backend.large_values import ADVICE
from ritornello.functions.calling.starter import Prepared, Startable
from ritornello.functions.definition import Definition
from ritornello.functions.execution.context import current, current_step
from ritornello.functions.values.stored_errors import as_own
from ritornello.models import Trace
from ritornello.runs.records import Call

TABLE = "ritornello_outbox"
NAME = "name"  # the `uid` of the row that names the table. It has no function

_FORMAT = 1
_SEALED_FORMAT = 2  # of a row with a sealed call
_CHUNK_BYTES = 1 << 20  # the cluster's limit
_NOT_ASCII = re.compile(r"[^\x00-\x7f]+")
_ESCAPES = re.compile(r"\\\\|((?:\\u(?!00[0-7])[0-9a-f]{4})+)")  # skips an escaped backslash


class Row(NamedTuple):
    """A row as it was read. The table also has `id` and `retry_ms`."""

    uid: str  # unlike `id`, it is never used again
    function: str  # or the theme of a handler
    lane: str  # rows with the same lane must start in the order of their ids
    created_ms: int
    # A `Start` as JSON. Format 3 only escapes the text to ASCII, and still has the number 1 or 2.
    start: str
    error: str | None = None  # why the row was refused. Format 4 adds a mark: see `marks`


class Start(msgspec.Struct, frozen=True, omit_defaults=True):
    """How to start a run."""

    format: int
    call: msgspec.Raw  # the first chunk: the call of a run, or the payload of a job
    key: str | None = None
    due_ms: int | None = None  # None for at once, so that the clocks of machines do not matter
    priority: int | None = None
    group: str | None = None
    trace: Trace | None = None
    compares: bool = False  # format 5: a job with the key must have the same input
    parent: str = ""  # format 6: the id of the run that has enqueued this job


class Table(Protocol):
    """The outbox in a database. Each call sees all earlier commits, and commits its own change.

    So in PostgreSQL, each read has a `DELETE` that matches no row. A pool sends that to the
    primary, and a standby refuses it. Unlike `FOR UPDATE`, it locks no row.
    """

    place: str  # the table's address, as this machine knows it
    vendor: str  # such as "postgresql"

    def serve(self, work: Callable[[], None]) -> None:
        """Call `work` in the relay's own thread, and close that thread's connections afterwards."""

    def rest(self, *, has_failed: bool) -> None:
        """Give up the connection, if it may be broken or others need it."""

    def scalar(self, query: str) -> str | None:
        """The first value of a query's result."""

    def due(self, functions: Sequence[str], now_ms: int, count: int) -> list[Row]:
        """The first rows of these functions by id, except lanes with a `retry_ms` in the future."""

    def stranger(self, functions: Sequence[str], before_ms: int) -> str | None:
        """Find an older row whose function is not in the list, and return that function."""

    def name(self, proposal: Row) -> str:
        """The `start` of the row `NAME`. If there is no such row, first insert the proposal."""

    def delete(self, uids: Sequence[str]) -> None:
        """Delete rows, if they exist.

        In MySQL, delete them one by one, because `IN` may wait for uncommitted rows.
        """

    def update(self, uids: Sequence[str], old_error: str | None, **columns: object) -> int:
        """Set columns of those rows that still have `old_error`, and count these rows.

        In MySQL, update them one by one, as in `delete`.
        """


def wall_ms() -> int:
    return round(time.time() * 1000)


def check_place() -> None:
    """Refuse a start that each replay of a run would repeat."""
    if current.get() is not None and current_step.get() is None:
        text = (
            "start_on_commit is called between steps, so each replay would start another run: "
            "move its whole transaction into one step"
        )
        raise as_own(RuntimeError(text))


def row_of(
    app: AppBase, function: Startable[...], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Row:
    """Encode a start. Raises TypeError or ValueError if no relay of this app could start it."""
    if not hasattr(function, "_prepare"):
        raise TypeError(
            f"start_on_commit needs a durable function or a handler with a payload, not "
            f"{type(function).__name__}: pass `ship` or `ship.options(...)`, and then its arguments"
        )

    start = function._prepare(*args, **kwargs)
    definition = start.definition
    # The client checks the options only when it sends them. An outbox needs the error now.
    build.new(
        definition.theme,
        b"",
        after=start.after_s,
        key=start.key,
        priority=start.priority,
        group=start.group,
    )
    if definition.newest not in app._parts.work:
        raise ValueError(
            f"{definition.name} belongs to another app than the outbox, so no worker would start "
            "it: define it with the outbox's app"
        )

    call = _first_chunk(start)
    due_ms = definition.now_ms + round(start.after_s * 1000) if start.after_s else None
    current_trace = app._parts.options.trace
    trace = start.trace or (None if current_trace is None else current_trace())

    is_sealed = isinstance(definition, Definition) and definition.newest.is_sealed
    written = Start(
        _SEALED_FORMAT if is_sealed else _FORMAT,
        msgspec.Raw(call),
        start.key,
        due_ms,
        start.priority,
        start.group,
        trace,
        compares=start.key is not None and start.on_conflict == "compare",
        parent=start.parent,
    )

    # Rows of one lane start in order. If the function is `in_order`, each of its groups is a lane.
    # Otherwise, each row has its own lane.
    uid = uuid4().hex
    lane = uid
    if definition.defaults.get("in_order"):
        lane = sha256(f"{definition.name}/{start.group}".encode()).hexdigest()[:32]
    return Row(uid, definition.name, lane, wall_ms(), ascii_json(written))


def _first_chunk(start: Prepared) -> bytes:
    """The payload of a job, or the call of a run. Raises ValueError if it is too large."""
    definition = start.definition
    if isinstance(definition, Definition):
        chunk = msgspec.json.encode(definition.as_stored(cast("Call", start.call)))
        if definition.large.has_store:
            return chunk
        subject = f"the arguments of {definition.name} have"
        advice = ADVICE
    else:
        chunk = cast("bytes", start.call)
        subject = f"the payload of {definition.name} has"
        advice = "pass an id instead"

    if len(chunk) > _CHUNK_BYTES:
        raise ValueError(
            f"{subject} {len(chunk):,} bytes, and the limit is {_CHUNK_BYTES:,}: {advice}"
        )
    return chunk


def ascii_json(value: object) -> str:
    """JSON that fits each character set. MySQL may silently replace other characters with `?`."""
    text = msgspec.json.encode(value).decode()
    return _NOT_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], text)


def name_row() -> Row:
    """A row that gives the table a random name."""
    return Row(NAME, "", NAME, wall_ms(), uuid4().hex)


def start_in(text: str) -> Start:
    """Decode the column `start`. Raises ValueError."""
    # With the escapes of `ascii_json`, the call could be too large for a chunk.
    text = _ESCAPES.sub(lambda match: json.loads(f'"{match[1]}"') if match[1] else match[0], text)
    start = msgspec.json.decode(text, type=Start)
    if start.format not in {_FORMAT, _SEALED_FORMAT}:
        raise ValueError(f"it has format {start.format}: upgrade ritornello in this program")
    return start
