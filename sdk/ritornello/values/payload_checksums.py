"""Checksums with which a producer notices that it repeats a key with another payload.

A checksum has a part for each of the payload's type, its bytes and its value. The cluster keeps it
with the job, so no release may change the result for the same payload.
"""

from collections import deque
from collections.abc import Mapping
from datetime import UTC, datetime, time
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from hashlib import blake2b
from types import NoneType
from typing import Any

import msgspec

from ritornello.values.kinds import (
    Kind,
    class_of,
    fields_in,
    fields_of,
    has_fields,
    is_model,
    parts_of,
    remembered,
)

# The hexadecimal digits of each part
_TYPE = slice(0, 4)
_BYTES = slice(4, 10)
_VALUE = slice(10, 16)
_HAVE_ONE_SPELLING = {NoneType, bool, int, str}
_WITHOUT_ROUNDING = Context(prec=MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def type_checksum(kind: Kind) -> str:
    """Changes if a field or class is added, removed or renamed, or if a field's type changes."""
    fields = [
        (field.name, _class_names_in(field.kind))
        for part in parts_of(kind)
        for field in fields_in(part).values()
    ]
    return _digits_of(_write([_class_names_in(kind), sorted(fields)]), _TYPE)


def content_checksum(chunk: bytes, payload: object) -> str:
    """The parts after the type. Raises TypeError if the payload does not show its value."""
    return _digits_of(chunk, _BYTES) + _digits_of(_write(_normal_form(payload)), _VALUE)


def are_repeats(first: str, second: str) -> bool | None:
    """Whether two checksums are of the same payload. None if they cannot tell."""
    if not first or not second:
        return None
    # The same bytes can be read as other values, if a default is random or has changed.
    if first[_BYTES] == second[_BYTES] or first[_VALUE] == second[_VALUE]:
        return True
    return False if first[_TYPE] == second[_TYPE] else None


def _digits_of(data: bytes, part: slice) -> str:
    return blake2b(data, digest_size=8).hexdigest()[part]


def _class_names_in(kind: Kind) -> list[str]:
    """The names are sorted, because `typing` may reorder a union."""
    return sorted(getattr(class_of(part), "__name__", "") for part in parts_of(kind))


@remembered
def _compared_fields_of(kind: Kind) -> list[str]:
    """The fields that count for `==`. Dataclasses and attrs can each exempt some."""
    exempt = [
        field.name
        for field in fields_of(kind)
        if not getattr(field, "compare", True) or not getattr(field, "eq", True)
    ]
    return [name for name in fields_in(kind) if name not in exempt]


def _normal_form(value: Any) -> object:  # noqa: ANN401 - any value
    """Remove what differs between equal values: order, trailing zeros and time zones."""
    kind = type(value)
    if kind in _HAVE_ONE_SPELLING:
        return value
    if is_model(kind):  # it may have extra fields
        return kind.__name__, {name: _normal_form(part) for name, part in value}
    if has_fields(kind):
        names = _compared_fields_of(kind)
        return kind.__name__, {name: _normal_form(getattr(value, name)) for name in names}

    match value:
        case float() if value.is_integer():
            return int(value)
        case list() | tuple() | deque():
            return [*map(_normal_form, value)]
        case Mapping():
            return {_text_of(key): _normal_form(part) for key, part in value.items()}
        case set() | frozenset():
            return sorted(map(_text_of, value))
        case Decimal():
            return value.normalize(_WITHOUT_ROUNDING) if value else 0
        case time() if value.tzinfo is not None:
            return datetime.combine(_EPOCH, value) - _EPOCH
        case datetime() if value.tzinfo is not None:
            return value - _EPOCH
    return value


def _text_of(value: object) -> str:
    return value if type(value) is str else _write(_normal_form(value)).decode()


def _str_of(value: Any) -> str:  # noqa: ANN401 - a hook of msgspec
    """For the types that only Pydantic can write, such as URLs."""
    text = str(value.get_secret_value() if hasattr(value, "get_secret_value") else value)
    if text == object.__repr__(value):
        raise TypeError(f"a {type(value).__name__} shows only its address")
    return text


_write = msgspec.json.Encoder(enc_hook=_str_of, order="sorted").encode
