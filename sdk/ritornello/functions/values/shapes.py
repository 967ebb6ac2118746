"""Restores the types in an attribute of a final error, which often has no annotation.

A *shape* names those types: see `docs/journal.md`. A name only selects among standard types, the
annotations of the error's class, and enums that are loaded. So a journal cannot import a module, or
call any other class.
"""

from annotationlib import Format
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, get_type_hints
from uuid import UUID

import msgspec

from ritornello.values.kinds import arguments_of, class_of, parts_of
from ritornello.values.readers import read_member, reader_of
from ritornello.values.writers import write

Shape = str | list["Shape"]

_PLAIN = {NoneType, bool, int, float, str}
_STANDARD = (int, float, bytes, bytearray, Decimal, UUID, date, datetime, time, timedelta)
_COLLECTIONS: dict[str, type] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}


def full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def shape_of(value: Any) -> Shape:  # noqa: ANN401 - any value
    """Name the types in a value. Empty for plain JSON."""
    kind = type(value)
    parts: list[Shape]
    if kind is dict:
        keys = ("" if type(key) is str else full_name(type(key)) for key in value)
        parts = [*keys, *map(shape_of, value.values())]
    elif kind in _COLLECTIONS.values():
        parts = [*map(shape_of, value)]
    else:
        return "" if kind in _PLAIN else full_name(kind)
    return "" if kind in {list, dict} and not any(parts) else [kind.__name__, *parts]


class Restorer:
    """Knows the types that the attributes of one class of errors can have."""

    def __init__(self, error: type[Exception]) -> None:
        hints: list[object] = [*_STANDARD]
        for annotated in (error, error.__init__):
            with suppress(Exception):  # a user's annotation may raise anything
                hints += get_type_hints(annotated, format=Format.FORWARDREF).values()
        self._classes = {full_name(kind): kind for kind in _classes_in(hints)}
        self._enums = {full_name(kind): kind for kind in _subclasses_of(Enum)}

    def restore(self, plain: Any, shape: Shape) -> Any:  # noqa: ANN401 - any value
        """Convert plain JSON. Raises any error if a type is unknown, or does not fit."""
        match shape:
            case "":
                return plain
            case ["dict", *parts]:
                keys = map(self._key, plain, parts)
                values = map(self.restore, plain.values(), parts[len(plain) :])
                return dict(zip(keys, values, strict=True))
            case [str(name), *parts]:
                return _COLLECTIONS[name](map(self.restore, plain, parts))
            case str() if shape in self._classes:
                return reader_of(self._classes[shape]).decode(write(plain))
            case _:
                return read_member(self._enums[str(shape)], plain)

    def _key(self, text: str, shape: Shape) -> object:
        try:
            return self.restore(text, shape)
        except ValueError, msgspec.ValidationError:  # JSON writes a key that is a number as text
            return self.restore(msgspec.json.decode(text), shape)


def _classes_in(hints: Iterable[object]) -> Iterator[type]:
    for hint in hints:
        with suppress(Exception):  # an alias may name a class that only type checkers import
            for part in parts_of(hint, stops_at=lambda part: not arguments_of(part)):
                if isinstance(class_of(part), type) and not arguments_of(part):
                    yield class_of(part)


def _subclasses_of(kind: type[Enum]) -> Iterator[type[Enum]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses_of(subclass)
