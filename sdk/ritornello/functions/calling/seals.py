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
the message is plain, and the server refuses it.

A run that has returned counts as gone if the message may start a new run.
"""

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


async def seal_for(
    access: Access, definition: Definition, target: Target, message: bytes, start: Call | None
) -> Seal | None:
    """Choose the seal of a message by the table above. Raises `SecretMissing`."""
    may_follow_run = access.backend.secrets.all and not definition.newest.is_plain_on_purpose
    if definition.seal is not None or not may_follow_run:
        return definition.seal

    run_value = await _sealed_value_of(access, target, starts=start is not None)
    return None if run_value is None else _seal_like(run_value, definition, message, start)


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
    return [*dict.fromkeys([first and first._replace(once=once), *seals])]
