"""Adds the valid values to msgspec's error about an invalid one."""

import re
from collections.abc import Iterator
from functools import cache

from msgspec import inspect

_INVALID = re.compile(r"Invalid enum value .* - at `\$\S*\.(\w+)(\[\d+\])?`$", re.DOTALL)


def with_choices(text: str, kind: object) -> str:
    """Extend the text of an error that occurred while decoding the type `kind`."""
    invalid = _INVALID.match(text)
    if invalid is None:
        return text
    choices = dict.fromkeys(value for field, value in _choices(kind) if field == invalid[1])
    return f"{text}; use one of: {', '.join(choices)}" if choices else text


@cache
def _choices(kind: object) -> tuple[tuple[str, str], ...]:
    """The literals in a type, each with the name of its field."""
    return tuple(_literals(inspect.type_info(kind), ""))


def _literals(kind: inspect.Type, field: str) -> Iterator[tuple[str, str]]:
    match kind:
        case inspect.LiteralType():
            yield from ((field, str(value)) for value in kind.values)
        case inspect.StructType():
            for member in kind.fields:
                yield from _literals(member.type, member.encode_name)
        case inspect.UnionType():
            for alternative in kind.types:
                yield from _literals(alternative, field)
        case inspect.CollectionType():
            yield from _literals(kind.item_type, field)
        case inspect.Metadata():
            yield from _literals(kind.type, field)
        case _:
            pass
