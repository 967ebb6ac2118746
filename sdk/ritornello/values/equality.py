"""Decides when `==` proves that a value was read back unchanged. It is faster than `change`."""

import operator
from collections.abc import Callable
from contextlib import suppress
from datetime import time
from enum import Enum
from typing import Any, Literal

from ritornello.values.kinds import (
    Kind,
    class_of,
    fields_in,
    fields_of,
    has_fields,
    is_subclass,
    parts_of,
    remembered,
)
from ritornello.values.unions import ambiguous_enums_in


@remembered
def equality_for(kind: Kind) -> Callable[[Any, Any], Any]:
    """Return a function that compares a value with its copy, and is true only if they match."""
    with suppress(NameError):
        classes = [*map(class_of, parts_of(kind))]
        if all(map(_compares_all, filter(has_fields, classes))):
            enums = ambiguous_enums_in(kind)
            if enums or time in classes:
                return lambda value, back: value == back and not _may_hide_loss(value, enums)
            return operator.eq
    return lambda _value, _back: False


def has_named_zone(value: time) -> bool:
    """Such a time is written without its zone, and equals the time without a zone."""
    return value.tzinfo is not None and value.utcoffset() is None


def _may_hide_loss(value: object, ambiguous_enums: set[type]) -> bool:
    """Whether a part of a value can equal something that is not the same."""
    if isinstance(value, time):
        return has_named_zone(value)
    if isinstance(value, dict | frozendict):
        parts = [*value, *value.values()]
    elif isinstance(value, list | tuple | set | frozenset):
        parts = [*value]
    else:
        parts = [getattr(value, name, None) for name in _fields_to_search(type(value))]
    is_ambiguous = type(value) in ambiguous_enums
    return is_ambiguous or any(_may_hide_loss(part, ambiguous_enums) for part in parts)


@remembered
def _fields_to_search(owner: Kind) -> list[str]:
    """The fields that can hold a time or an enum. A type variable counts as `Any`."""
    return [
        name
        for name, field in fields_in(owner).items()
        if any(map(_needs_search, parts_of(field.kind)))
    ]


def _needs_search(part: Kind) -> bool:
    return class_of(part) in (Any, Literal) or is_subclass(part, time | Enum)


def _compares_all(owner: Kind) -> bool:
    code = getattr(owner.__eq__, "__code__", None)
    if code is None or owner.__eq__.__module__ == "pydantic.main":
        return True
    is_generated = code.co_filename.startswith(("<string>", "<attrs generated"))
    return (
        is_generated
        and "__eq__" in vars(owner)  # an inherited one misses the new fields
        and all(map(_is_compared, fields_of(owner)))
    )


def _is_compared(field: Any) -> bool:  # noqa: ANN401 - a field of a dataclass or attrs class
    return bool(field.compare if hasattr(field, "compare") else field.eq and not field.eq_key)
