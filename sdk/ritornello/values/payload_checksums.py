"""Checksums with which a producer notices that it repeats a key with another payload.

A checksum has two parts: one for the payload's type, and one for its value. The cluster keeps it
with the job, so no release may change the result for the same payload.
"""

from collections import deque
from collections.abc import Mapping
from datetime import UTC, datetime
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from hashlib import blake2b
from types import NoneType
from typing import Any

import msgspec

from ritornello.values.kinds import Kind, class_of, fields_in, has_fields, parts_of

_TYPE_BYTES = 2
_VALUE_BYTES = 6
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
    return blake2b(_write([_class_names_in(kind), fields]), digest_size=_TYPE_BYTES).hexdigest()


def value_checksum(payload: object) -> str:
    """The same for equal payloads. Raises TypeError if a part does not show its value."""
    return blake2b(_write(_normal_form(payload)), digest_size=_VALUE_BYTES).hexdigest()


def have_same_type(first: str, second: str) -> bool:
    digits = 2 * _TYPE_BYTES
    return bool(first) and first[:digits] == second[:digits]


def _class_names_in(kind: Kind) -> list[str]:
    return [getattr(class_of(part), "__name__", "") for part in parts_of(kind)]


def _normal_form(value: Any) -> object:  # noqa: ANN401 - any value
    """Remove what differs between equal values: order, trailing zeros and time zones."""
    kind = type(value)
    if kind in _HAVE_ONE_SPELLING:
        return value
    if has_fields(kind):
        names = getattr(value, "model_fields_set", fields_in(kind))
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
            return value.normalize(_WITHOUT_ROUNDING)
        case datetime() if value.tzinfo is not None:
            return value - _EPOCH
    return value


def _text_of(value: object) -> str:
    return value if type(value) is str else _write(_normal_form(value)).decode()


def _str_of(value: object) -> str:
    """For the types that only Pydantic can write, such as URLs."""
    text = str(value)
    if text == object.__repr__(value):
        raise TypeError(f"a {type(value).__name__} shows only its address")
    return text


_write = msgspec.json.Encoder(enc_hook=_str_of, order="sorted").encode
