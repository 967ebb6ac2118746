"""Adds the work of a run or a handler to a full cluster, which has headroom only for holders."""

from contextlib import suppress
from typing import Any

from ritornello.errors import Forbidden, LimitExceeded, Outcome, TxnAborted
from ritornello.fields import Fields, Seconds
from ritornello.functions.backend.access import Access
from ritornello.functions.execution.context import current_step
from ritornello.functions.log import HandledBatch, handled_session
from ritornello.models import Created
from ritornello.sessions.calls import created_of
from ritornello.sessions.client import ClientBase
from ritornello.transport.frames import Result


def holder_for(idempotency_key: str | None) -> str | None:
    """The id of the calling handler's session, if a request may use its headroom."""
    handled = handled_session.get()
    if handled is None or isinstance(handled, HandledBatch):
        return None
    # With the caller's key, a repeat would not match the receipt of a transaction.
    return handled[1] if idempotency_key is None else None


async def send_with_headroom(access: Access, send: Fields, key: str | None) -> Result:
    """Send a message. If the cluster is full, do so in a transaction of the current run or job."""
    work = current_step.get()
    holder = holder_for(key)
    if work is not None and not work.activation.children.cluster_of(access):
        holder = work.activation.run_backend.view.id
    if holder is None:
        return await access.client._once(send, key)
    return await with_headroom(access.client, send, holder, key, None)


async def create_with_headroom(
    client: ClientBase[Any], new: Fields, holder: str, timeout: Seconds | None
) -> Created:
    return created_of(await with_headroom(client, new, holder, None, timeout))


async def with_headroom(
    client: ClientBase[Any],
    operation: Fields,
    holder: str,
    key: str | None,
    timeout: Seconds | None,
) -> Result:
    """Apply an operation. If the cluster is full, do so in a transaction of `holder`."""
    ask = client._bridge.ask
    request = client._calls.once(dict(operation), key, timeout)
    request.waits_for_room = False
    try:
        return await ask(request)
    except LimitExceeded as refusal:
        if refusal.outcome is Outcome.UNKNOWN and key is None:
            raise  # an unanswered copy may still be applied, and the next request has another key
        is_full = refusal.limit == "state_bytes"

    if is_full:
        request = client._calls.once(_as_holder(operation, holder), key, timeout)
        try:
            with suppress(Forbidden):  # the receiver's app may have another token
                await ask(request)
                return request.results[1]
        except TxnAborted as error:
            if error.position == 1 and error.cause is not None:
                raise error.cause from None
    return await ask(client._calls.once(operation, key, timeout))


def _as_holder(fields: Fields, holder: str) -> Fields:
    operation = dict(fields)
    # An empty link changes nothing. A `touch` would take the session from its worker's connection.
    link = {"op": "link", "id": holder, "to": []}
    txn: Fields = {"op": "txn", "operations": [link, operation]}
    if "remember_for" in operation:
        txn["remember_for"] = operation.pop("remember_for")
    return txn
