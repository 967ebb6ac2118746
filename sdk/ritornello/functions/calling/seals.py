"""Chooses the seal of a message. If the caller's copy of the function has none, the run decides."""

from contextlib import suppress

import msgspec

from ritornello.errors import SecretMissing, SessionNotFound
from ritornello.fields import Target
from ritornello.functions.definition import Definition
from ritornello.functions.values.sealing import Seal, sealed_call
from ritornello.functions.world.access import Access
from ritornello.functions.world.large import LARGE_BYTES
from ritornello.runs.records import Call
from ritornello.runs.values import is_sealed, reference_in

_SEALABLE_BYTES = LARGE_BYTES * 3 // 4  # a sealed value is a third larger


async def seal_for(
    access: Access, definition: Definition, target: Target, message: bytes, start: Call | None
) -> tuple[Seal | None, bool]:
    """Return the seal, and whether the message should have one. Raises `SecretMissing`."""
    if (seal := definition.seal) is not None:
        return seal, True
    secrets, name = access.backend.secrets, definition.name
    if not secrets.all or definition.newest.is_plain_on_purpose:
        return None, False
    sealed = await _sealed_value_of(access, target, starts=start is not None)
    if sealed is None:
        return None, False
    size_bytes = max(len(message), len(msgspec.json.encode(start)))
    if size_bytes <= _SEALABLE_BYTES or definition.large.has_store:
        with suppress(SecretMissing):  # the run's workers may lack the other secrets
            seal = Seal(secrets.of(name, sealed), name)
    return seal, True


async def _sealed_value_of(access: Access, target: Target, *, starts: bool) -> str | None:
    """The sealed call or result of the run that a message goes to."""
    try:
        view = await access.client.get(target)
    except SessionNotFound:
        return None
    if view.phase == "done":  # a refused message is in the log of the nodes too
        result = reference_in(view.data)
        return result if is_sealed(result) and not starts else None
    call = sealed_call(view.chunks[0]) if view.chunks else None
    return None if call is None else str(call.args)


def seals_to_try(definition: Definition, first: Seal | None, once: str | None) -> list[Seal | None]:
    """A repeat with the key `once` needs the bytes of the first call, whatever seal that had."""
    if once is None:
        return [first]
    secrets = definition.access.backend.secrets.all
    seals = [Seal(one, definition.name, once=once) for one in secrets]
    plain = [] if definition.newest.is_sealed else [None]
    return [*dict.fromkeys([first and first._replace(once=once), *seals, *plain])]
