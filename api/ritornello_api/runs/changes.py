"""Makes a change that was planned from a run, unless the run has changed since."""

import time

import msgspec

from ritornello_api.runs.caller import Caller
from ritornello_api.schemas import requests
from ritornello_api.schemas.problems import Refusal, refusal
from ritornello_runs import repairs
from ritornello_runs.repairs import Operation


async def submit(
    caller: Caller, planned: list[Operation], key: str | None, *, is_logged: bool = True
) -> bool:
    """Do a transaction. False if the run has changed since it was read."""
    operations = msgspec.convert(planned, list[requests.TxnRequest])
    txn = requests.Txn(operations=operations, idempotency_key=key)

    try:
        await caller.submit(txn.encoded(None), weight=txn.weight, asked=txn, is_logged=is_logged)
    except Refusal as error:
        cause = error.problem.extra.get("cause") or error.problem.fields()
        if cause["code"] in repairs.CHANGED or cause["code"] == "idempotency_mismatch":
            return False
        if cause.get("limit") in repairs.FULL:
            detail = "the run is full: rewind it to 0, or cancel it with `force`"
            raise refusal("limit_exceeded", detail) from error
        raise
    return True


def check_time(end_s: float) -> None:
    """Raise `Refusal` if there is no time left to plan a change again."""
    if time.monotonic() > end_s:
        raise refusal("run_changed", "the run changes too quickly", retryable=True)
