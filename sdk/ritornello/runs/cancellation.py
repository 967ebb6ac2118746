"""Plans the cancellation of an open run.

A cancellation is a message, so that the function can clean up. A run is removed at once only by
force, or if it has not begun: calling its function would start the work.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from .records import CANCEL, Call, Record, call_of, record_of
from .repairs import Operation, waking
from .sessions import Session

_BLANK_NOTES = Record(0), Record()


def cancellation(session: Session, *, force: bool) -> list[Operation]:
    """The operations that cancel a run. They fail if it has changed since it was read."""
    if session.phase == "active":
        return [_removal_from_worker(session)] if force else request(session)

    first, *chunks = session.chunks or [b""]
    call = call_of(first)
    if force or call is None or not has_begun(call, map(record_of, chunks)):
        return [{"op": "remove", "id": session.id, "if_revision": session.revision}]
    return request(session)


def _removal_from_worker(session: Session) -> Operation:
    # With an epoch, a removal counts as a verdict. Without `handled`, its messages would be parked.
    handled = max((message.number + 1 for message in session.messages or ()), default=0)
    return {"op": "remove", "id": session.id, "epoch": session.epoch, "handled": handled}


def request(session: Session) -> list[Operation]:
    """Send the message, and wake a run that `is_at_rest`.

    Any other run may fail or be parked just before the message arrives. So the caller must read the
    run again, and wake it if it is at rest by then.
    """
    message = {"op": "send", "id": session.id, "name": CANCEL}
    return [waking(session), message] if is_at_rest(session) else [message]


def is_request(operations: list[Operation]) -> bool:
    """Whether the run is still open after these operations."""
    return any(operation["op"] == "send" for operation in operations)


def is_at_rest(session: Session) -> bool:
    """Whether a run is neither due nor with a worker. A message alone may not wake it."""
    return session.phase in {"parked", "stored"}


def is_cancelled(session: Session) -> bool:
    """Whether a run has a cancellation, other than that of a schedule's earlier round."""
    numbers = {message.number for message in session.messages or () if message.name == CANCEL}
    call = call_of(session.chunks[0]) if numbers and session.chunks else None
    return call is not None and not numbers.issubset(call.received)


def has_begun(call: Call, records: Iterable[Record]) -> bool:
    """Whether a run may have to clean up. A first step that needs this has a note before it."""
    return call.restarted or not all(map(_is_blank, records))


def _is_blank(record: Record) -> bool:
    """Whether a record says nothing about steps and waits."""
    if record.trouble is not None and record.trouble.step:
        return False
    rest = replace(record, trouble=None, parked="", forget=None, warnings={}, at=0, worker="")
    return rest in _BLANK_NOTES
