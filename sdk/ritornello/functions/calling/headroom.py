"""Sends the messages of a run through a full cluster, which has headroom only for holders."""

from contextlib import suppress

from ritornello.errors import Forbidden, LimitExceeded, TxnAborted
from ritornello.fields import Fields
from ritornello.functions.backend.access import Access
from ritornello.functions.execution.context import current_step
from ritornello.transport.frames import Message


async def send_with_headroom(access: Access, send: Fields, key: str | None) -> Message:
    """Send a message. If the cluster is full, do so in a transaction of the current run."""
    client = access.client
    work = current_step.get()
    if work is None or work.activation.children.cluster_of(access):
        return await client._once(send, key)

    try:
        return await client._once(dict(send), key, waits_for_room=False)
    except LimitExceeded as refusal:
        is_full = refusal.limit == "state_bytes"

    if is_full:
        try:
            with suppress(Forbidden):  # the receiver's app may have another token
                return await client._once(
                    _as_holder(send, work.activation.run_backend.view.id), key
                )
        except TxnAborted as error:
            if error.position == 1 and error.cause is not None:
                raise error.cause from None
    return await client._once(send, key)


def _as_holder(send: Fields, run_id: str) -> Fields:
    operation = dict(send)
    # An empty link changes nothing. A `touch` would take the run from its worker's connection.
    link = {"op": "link", "id": run_id, "to": []}
    txn: Fields = {"op": "txn", "operations": [link, operation]}
    if "remember_for" in operation:
        txn["remember_for"] = operation.pop("remember_for")
    return txn
