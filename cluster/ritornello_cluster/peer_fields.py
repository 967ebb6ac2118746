"""Checks the maps that nodes send about themselves, against the types of their fields."""

from contextlib import suppress
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from ritornello_state.limits import TIME_MAX_MS

Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
TimeMs = Annotated[int, Meta(ge=0, le=TIME_MAX_MS)]


def valid_fields(values: object, kind: type) -> dict[str, Any]:
    """Convert the fields of `kind` in a peer's map, and leave out unknown and invalid ones.

    Each field is converted alone, so that one which a later release changes does not hide the rest.
    """
    if not isinstance(values, dict):
        return {}
    fields = {}
    for name, annotation in kind.__annotations__.items():
        with suppress(KeyError, msgspec.ValidationError):
            # Without `builtin_types`, text would be read as Base64.
            fields[name] = msgspec.convert(values[name], annotation, builtin_types=[bytes])
    return fields
