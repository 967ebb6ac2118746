"""Keeps all digits of a JSON number for a `Decimal`. Pydantic would read it as a float first."""

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec
from msgspec import Raw

from ritornello.values.kinds import (
    Kind,
    arguments_of,
    class_of,
    fields_in,
    is_subclass,
    members_of,
)
from ritornello.values.unions import forms_of, shape_of
from ritornello.values.writers import write

Parse = Callable[[bytes], Any]

# A quick test for the end of a float. Some texts pass it too.
_FRACTION = re.compile(rb"\d[.eE][+-]?\d++\s*+(?:[,\]}]|\Z)")


def _float_if_same_digits(text: str) -> float | Raw:
    return float(text) if repr(float(text)) == text else Raw(text)


def _float_if_equal(text: str) -> float | Raw:
    with suppress(InvalidOperation):  # the exponent is too large
        if Decimal(repr(float(text))) == Decimal(text):
            return float(text)
    return Raw(text)


# Both return plain values, with `Raw` for each number that a float would change.
parse_keeping_digits: Parse = msgspec.json.Decoder(float_hook=_float_if_same_digits).decode
# For runs. The keys of recorded steps depend on `19.90` being read as `19.9`.
parse_keeping_amounts: Parse = msgspec.json.Decoder(float_hook=_float_if_equal).decode


def with_decimals_as_text(json: bytes, kind: Kind, parse: Parse) -> bytes:
    """Quote each number that is meant for a `Decimal`, if a float would change it."""
    return write(_quote_decimals(parse(json), [kind])) if _FRACTION.search(json) else json


def _quote_decimals(plain: object, kinds: Iterable[Kind]) -> object:
    """`kinds` are the types as which this part may be read."""
    if not isinstance(plain, dict | list | Raw):
        return plain

    members: list[Kind] = []
    for kind in kinds:
        members += (member for member in _members_behind_roots(kind) if member not in members)
    if isinstance(plain, dict):
        owners = [member for member in members if _may_read(member, plain)]
        return {key: _quote_decimals(part, _kinds_at(key, owners)) for key, part in plain.items()}
    if isinstance(plain, list):
        owners = [member for member in members if "array" in forms_of(member)]
        return [_quote_decimals(part, _kinds_at(n, owners)) for n, part in enumerate(plain)]

    # This is a number that a float would change.
    classes = [*map(class_of, members)]
    if Decimal not in classes or float in classes or Any in classes:
        return plain
    text = bytes(plain).decode()
    if str not in classes:
        return text
    if isinstance(_float_if_equal(text), Raw):  # with quotes, it would be read as the `str`
        raise msgspec.ValidationError("A number has too many digits for `Decimal | str`")
    return plain


def _members_behind_roots(kind: Kind) -> Iterable[Kind]:
    for member in members_of(kind):
        if getattr(member, "__pydantic_root_model__", False):
            yield from _members_behind_roots(fields_in(member)["root"].kind)
        else:
            yield member


def _may_read(member: Kind, plain: dict[str, Any]) -> bool:
    if "object" not in forms_of(member):
        return False
    shape = shape_of(member)
    tags = {key: write(plain[key]) for key in shape.tags if key in plain}
    return shape.allows(tags) and shape.is_complete(plain)


def _kinds_at(place: str | int, owners: list[Kind]) -> Iterable[Kind]:
    """The types that some containers have for a key or an index."""
    for owner in owners:
        arguments = [argument for argument in arguments_of(owner) if argument is not ...]
        if fields := fields_in(owner).values():
            for position, field in enumerate(fields):
                if place == position or place in field.keys:
                    yield field.kind
        elif isinstance(place, int) and arguments:
            yield arguments[place % len(arguments)]
        elif is_subclass(owner, Mapping):
            yield from arguments[1:]
