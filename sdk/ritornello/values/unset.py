"""Keeps the unset fields of Pydantic models unset, so that a partial update overwrites nothing.

The reader may have another default, or no class at all, so the value is written too, after
`UNSET_MARK`. That is white space, which all other JSON parsers skip.
"""

from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import lru_cache
from types import NoneType
from typing import Any, Literal, NamedTuple

import msgspec

from ritornello.values.kinds import (
    Kind,
    arguments_of,
    class_of,
    fields_in,
    is_model,
    members_of,
    parts_of,
)
from ritornello.values.writers import dump, key_of, write

UNSET_MARK = b"\t \t"
_MARKED_KEY_END = b'":' + UNSET_MARK


def _dump_marking_unset(value: Any) -> Any:  # noqa: ANN401 - a hook of msgspec
    dumped = dump(value)
    with suppress(Exception):  # a user's class may raise anything
        for model, name, fields, key in _defaults_in(value, dumped):
            if name in model.__pydantic_fields_set__ or key not in fields:
                continue
            owner: Kind = type(model)
            if fields[key] is None and name in _layout_of(owner).never_none:
                del fields[key]
            else:
                fields[key] = msgspec.Raw(UNSET_MARK + write(fields[key]))
    return dumped


write_marking_unset = msgspec.json.Encoder(enc_hook=_dump_marking_unset).encode


def without_marks(json: bytes) -> bytes:
    return json.replace(_MARKED_KEY_END, b'":')


def unset_marked(value: object, json: bytes) -> None:
    """Unset each field of a value that has a mark in the JSON from which it was read."""
    with suppress(Exception):  # a user's class may raise anything
        plain = msgspec.json.decode(json.replace(_MARKED_KEY_END, b' unset":'))
        for model, name, fields, key in _defaults_in(value, plain):
            if f"{key} unset" in fields:
                model.__pydantic_fields_set__.discard(name)


class _Layout(NamedTuple):
    """Where to look for unset fields in a class."""

    defaults: list[tuple[str, str, object]]  # name, key and default of each field that can be unset
    nested: list[tuple[str, str]]  # name and key of each field that can contain a model
    never_none: set[str]  # with `name: str = None`, no reader would accept the default


@lru_cache(1024)
def _layout_of(owner: type) -> _Layout:
    layout = _Layout([], [], set())
    is_generic = bool(getattr(owner, "__parameters__", ()))  # a variable may stand for a model
    for name, field in fields_in(owner).items():
        if is_generic or any(is_model(class_of(part)) for part in parts_of(field.kind)):
            layout.nested.append((name, key_of(owner, field.keys[0])))
    for name, info in getattr(owner, "model_fields", {}).items():
        is_tag = class_of(info.annotation) is Literal and len(arguments_of(info.annotation)) == 1
        if not (info.is_required() or info.default_factory or is_tag):
            layout.defaults.append((name, key_of(owner, name), info.default))
        if all(kind not in (NoneType, Any, object) for kind in members_of(info.annotation)):
            layout.never_none.add(name)
    return layout


def _defaults_in(value: Any, plain: Any) -> Iterator[tuple[Any, str, dict[str, Any], str]]:  # noqa: ANN401
    """Find the fields that equal their defaults. An unset one may differ, as after `append`.

    Yields the model and the field's name, and their counterparts in the value's plain JSON.
    """
    if getattr(value, "__pydantic_root_model__", False):
        yield from _defaults_in(value.root, plain)
    elif type(plain) is dict and isinstance(value, dict | frozendict):
        for (key, element), part in zip(value.items(), plain.values(), strict=False):
            yield from _defaults_in(element, plain.get(key, part))
    elif type(plain) is dict:
        owner: Kind = type(value)
        defaults, nested, _ = _layout_of(owner)
        for name, key, default in defaults:
            if getattr(value, name) == default:
                yield value, name, plain, key
        for name, key in nested:
            yield from _defaults_in(getattr(value, name), plain.get(key))
    elif type(plain) is list and isinstance(value, Collection):
        for element, part in zip(value, plain, strict=False):
            yield from _defaults_in(element, part)
