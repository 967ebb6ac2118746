"""Refuses a start whose key belongs to a job that it does not repeat."""

from contextlib import suppress
from typing import Literal, get_args

from ritornello.errors import KeyConflict, Outcome, SessionNotFound
from ritornello.functions.backend.routes import Answer, Routes, path_of
from ritornello.functions.values.sealing import Seal
from ritornello.functions.values.secrets import Secrets
from ritornello.models import SessionView
from ritornello.runs.records import CANCEL, Call
from ritornello.runs.repeats import (
    arguments_in,
    checksum_of,
    checksum_of_run,
    why_no_repeat,
)
from ritornello.sessions.client import Client

StartConflict = Literal["compare", "return_existing"]

_START_CONFLICTS = get_args(StartConflict)


def check_on_conflict(on_conflict: StartConflict) -> None:
    if on_conflict not in _START_CONFLICTS:
        raise ValueError(f'on_conflict is {on_conflict!r}; use "compare" or "return_existing"')


def input_checksum(key: str | None, call: Call | bytes, seal: Seal | None) -> str:
    """The checksum of a payload or of a call's arguments. Only a job with a key has one."""
    if key is None:
        return ""
    data = call if isinstance(call, bytes) else arguments_in(call)
    # Nodes must not be able to test a guess of sealed arguments.
    return checksum_of(data if seal is None else seal.hashed("input", key, data))


async def check_repeat(
    client: Client, view: SessionView, name: str, call: Call | bytes, secrets: Secrets
) -> None:
    """Raise `KeyConflict` unless a start with this call or payload repeats the job in `view`."""
    noun = "job" if isinstance(call, bytes) else "run"
    stored = view.checksum
    if not stored and noun == "run":
        with suppress(SessionNotFound):
            stored = checksum_of_run(await Routes(client).get(path_of(view.id), Answer))

    # The run may have begun with an earlier secret, or before its function was sealed.
    seals = [Seal(secret, name) for secret in secrets.all] if noun == "run" else []
    checksums = [input_checksum(view.key, call, seal) for seal in (None, *seals)]
    why = why_no_repeat(view.phase, stored, checksums)
    if not why:
        return

    if any(message.name == CANCEL for message in view.messages):
        # The key is about to be free, so callers treat this like the cluster's refusal.
        detail = (
            f"{noun} {view.id} is cancelled, and has the key until its cleanup has ended: start "
            "again after that, or use another key"
        )
        raise key_conflict(detail, view.id, "cancelled")
    detail = (
        f"{noun} {view.id} of {name} has this key, and {why}, or pass "
        f'on_conflict="return_existing" to get that {noun}'
    )
    raise key_conflict(detail, view.id, view.phase)


def key_conflict(detail: str, holder: str, phase: str) -> KeyConflict:
    fields = {"detail": detail, "holder": holder, "phase": phase}
    return KeyConflict({"code": "key_conflict", "outcome": Outcome.NOT_APPLIED.value, **fields})
