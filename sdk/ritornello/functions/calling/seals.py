"""Chooses the seal of a message. If the caller's copy of the function has none, the run decides.

The first row that fits counts:

| The caller's function         | The run          | The message           |
| ----------------------------- | ---------------- | --------------------- |
| is sealed                     | is not read      | gets the first secret |
| has `sealed=False`            | is not read      | is plain              |
| is in an app without secrets  | is not read      | is plain              |
| is plain, as in a rollout     | is plain or gone | is plain              |
| is plain, as in a rollout     | is sealed        | gets the run's secret |

In the last row, the caller may lack that secret, or the seal may make the message too large. Then
the message is plain although it needs a seal, and the caller logs a warning.

A run that has returned counts as gone if the message may start a new run.
"""

from typing import NamedTuple

import msgspec

from ritornello.errors import SecretMissing, SessionNotFound
from ritornello.fields import Target
from ritornello.functions.backend.access import Access
from ritornello.functions.backend.large_values import LARGE_BYTES
from ritornello.functions.definition import Definition
from ritornello.functions.values.sealing import Seal, sealed_call
from ritornello.runs.records import Call
from ritornello.runs.values import is_sealed, reference_in

_SEALABLE_BYTES = LARGE_BYTES * 3 // 4  # a sealed value is a third larger


class Choice(NamedTuple):
    """The seal of a message. The caller must warn if `seal` is None and `is_needed` is true."""

    seal: Seal | None
    is_needed: bool


async def seal_for(
    access: Access, definition: Definition, target: Target, message: bytes, start: Call | None
) -> Choice:
    """Choose the seal of a message by the table above. Raises `SecretMissing`."""
    function_seal = definition.seal
    may_follow_run = access.backend.secrets.all and not definition.newest.is_plain_on_purpose
    run_value = None
    if function_seal is None and may_follow_run:
        run_value = await _sealed_value_of(access, target, starts=start is not None)

    match function_seal, run_value:
        case Seal(), _:
            return Choice(function_seal, is_needed=True)
        case None, str(sealed_value):
            return Choice(_seal_like(sealed_value, definition, message, start), is_needed=True)
        case _:
            return Choice(None, is_needed=False)


def _seal_like(
    sealed_value: str, definition: Definition, message: bytes, start: Call | None
) -> Seal | None:
    """A seal with the secret of a run's value. None if the message cannot have that seal."""
    size_bytes = max(len(message), len(msgspec.json.encode(start)))
    if size_bytes > _SEALABLE_BYTES and not definition.large.has_store:
        return None

    secrets = definition.access.backend.secrets
    try:
        return Seal(secrets.of(definition.name, sealed_value), definition.name)
    except SecretMissing:
        return None  # no other secret will do, because the run's workers may lack it


async def _sealed_value_of(access: Access, target: Target, *, starts: bool) -> str | None:
    """The sealed call or result of the run that a message goes to."""
    try:
        view = await access.client.get(target)
    except SessionNotFound:
        return None

    # A run that has returned refuses the message, but the nodes still write it to their log.
    if view.phase == "done":
        reference = reference_in(view.data)
        return reference if is_sealed(reference) and not starts else None
    call = sealed_call(view.chunks[0]) if view.chunks else None
    return None if call is None else str(call.args)


def seals_to_try(definition: Definition, first: Seal | None, once: str | None) -> list[Seal | None]:
    """A repeat with the key `once` needs the bytes of the first call, whatever seal that had."""
    if once is None:
        return [first]
    secrets = definition.access.backend.secrets.all
    seals = [Seal(secret, definition.name, once=once) for secret in secrets]
    plain = [] if definition.newest.is_sealed else [None]
    return [*dict.fromkeys([first and first._replace(once=once), *seals, *plain])]
