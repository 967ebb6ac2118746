"""Starts the function in `on_give_up`, in one transaction with the change that gives a run up."""

import msgspec

from ritornello.errors import BadRequest, Forbidden, LimitExceeded, SecretMissing, TxnAborted
from ritornello.fields import reason_of
from ritornello.functions.backend.cluster import ClusterBackend
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.definition import Definition
from ritornello.functions.execution.activation import Activation
from ritornello.functions.log import log
from ritornello.functions.values.stored_errors import summary_of
from ritornello.functions.views import GivenUp
from ritornello.runs.causes import type_and_text
from ritornello.runs.records import error_in
from ritornello.verdicts import Park, Remove


async def give_up(
    definition: Definition,
    run_backend: RunBackend,
    run: Activation | None,
    change: Park | Remove | bytes,
    why: Exception | str,
) -> bool:
    """Apply `change`, and start the handler. Returns False if the caller must still apply it.

    `change` is a verdict, or the call of the next round.
    """
    if definition.on_give_up is None or not isinstance(run_backend, ClusterBackend):
        return False

    handler = definition.on_give_up.newest
    view = run_backend.view
    failures = run_backend.failures
    if isinstance(why, Exception):
        kind, text = type_and_text(summary_of(why, definition.errors))
    else:  # this attempt has not failed
        kind = ""
        text = error_in(why)
        failures -= 1
    failed_step = run.scheduler.failure if run else None
    step = (failed_step.record.step or "") if failed_step else ""

    names = definition.name, view.id, view.key, view.group
    context = run.journal.call.context if run else {}
    if run_backend.seal is not None and not handler.is_sealed:
        text = run_backend.readable(text)
        context = {}
    cause = GivenUp(*names, kind, reason_of(text), step, failures)

    try:
        call = handler.call_with((cause,), {})
        call = msgspec.structs.replace(call, parent=view.id, outlives=view.id, context=context)
        async with definition.access.client.txn() as txn:
            txn._waits_for_room = False
            if isinstance(change, Park):
                txn.park(run_backend.session, run_backend.readable(change.reason))
            elif isinstance(change, Remove):
                txn.remove(run_backend.session)
            else:
                txn.replace(run_backend.session, change)
            # With the key, an attempt that repeats this after an error starts no second run.
            key = f"{view.id}-{view.epoch}"
            chunk = msgspec.json.encode(handler.as_stored(call))
            txn.new(handler.theme, chunk, key=key, on_conflict="return_existing")
    except (BadRequest, Forbidden, LimitExceeded, SecretMissing, TxnAborted, TypeError) as error:
        log.error(
            "%s is not started for run %s: %s",
            handler.name,
            view.id,
            error,
            extra={"code": "failure_callback_not_started"},
        )
        return False
    return True
