"""Keeps the unset fields of Pydantic models unset, so that a partial update overwrites nothing.

The reader may have another default, or no class at all, so the value is written too, after
`UNSET_MARK`. The mark is white space, so other JSON parsers ignore it.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import repeat
from typing import Any, Literal, NamedTuple

import msgspec

from ritornello.values.kinds import (
    Kind,
    arguments_of,
    class_of,
    fields_in,
    is_model,
    parts_of,
)
from ritornello.values.writers import dump, key_of, write

UNSET_MARK = b"\t \t"
_MARKED_KEY_END = b'":' + UNSET_MARK
# The mark is white space, which survives decoding only in its key.
_KEY_SUFFIX = "\0unset"
_SUFFIXED_KEY_END = b'\\u0000unset":'

_decode = msgspec.json.Decoder(float_hook=msgspec.Raw).decode  # keeps all digits


def _dump_marking_unset(value: Any) -> Any:  # noqa: ANN401 - a hook of msgspec
    dumped = dump(value)
    with suppress(Exception):  # a user's class may raise anything
        for model, name, fields, key in _defaults_in(value, dumped):
            if name not in model.__pydantic_fields_set__ and key in fields:
                fields[key] = msgspec.Raw(UNSET_MARK + write(fields[key]))
    return dumped


write_marking_unset = msgspec.json.Encoder(enc_hook=_dump_marking_unset).encode


def without_marks(json: bytes) -> bytes:
    return json.replace(_MARKED_KEY_END, b'":')


def decode_with_marks(json: bytes) -> Any:  # noqa: ANN401 - any JSON
    """Plain values, in which the key of each unset field has a suffix."""
    return _decode(json.replace(_MARKED_KEY_END, _SUFFIXED_KEY_END))


def write_with_marks(plain: object) -> bytes:
    """Undo `decode_with_marks`."""
    return write(plain).replace(_SUFFIXED_KEY_END, _MARKED_KEY_END)


def decode_without_unset(json: bytes) -> Any:  # noqa: ANN401 - any JSON
    return _without_defaults(decode_with_marks(json), _decode(json))


def read_leaving_unset(json: bytes, decode: Callable[[bytes], Any]) -> Any:  # noqa: ANN401 - any value
    """Read JSON without the unset fields whose values are the reader's defaults.

    Pydantic does not validate a default, so validators get the same input as in the writer.
    """
    try:
        bare = decode_without_unset(json)
        value = decode(write(bare))
        read = write(value)
        if read == without_marks(json):  # the usual case, which saves the search
            return value
        needed = _without_defaults(decode_with_marks(json), _decode(read))
    except Exception:  # noqa: BLE001 - the reader may require such a field
        value = decode(without_marks(json))
        _unset_marked(value, json)
        return value
    return value if needed == bare else decode(write(needed))


def _unset_marked(value: object, json: bytes) -> None:
    with suppress(Exception):  # a user's class may raise anything
        for model, name, fields, key in _defaults_in(value, decode_with_marks(json)):
            if key + _KEY_SUFFIX in fields:
                model.__pydantic_fields_set__.discard(name)


def _without_defaults(stored: Any, known: Any) -> Any:  # noqa: ANN401 - any JSON
    """Leave out each unset field whose value `known` has in the same place."""
    if type(stored) is list:
        is_alike = type(known) is list and len(known) == len(stored)
        return [*map(_without_defaults, stored, known if is_alike else repeat(None))]
    if type(stored) is not dict:
        return stored

    known_fields = known if type(known) is dict else {}
    fields = {}
    for key, part in stored.items():
        name = key.removesuffix(_KEY_SUFFIX)
        if name != key and known_fields.get(name, ...) == part:
            continue
        is_leaf = type(part) not in (dict, list)  # saves the call
        fields[name] = part if is_leaf else _without_defaults(part, known_fields.get(name))
    return fields


class _Layout(NamedTuple):
    """Where to look for unset fields in a class."""

    defaults: list[tuple[str, str, object]]  # name, key and default of each field that can be unset
    nested: list[tuple[str, str]]  # name and key of each field that can contain a model


@lru_cache(1024)
def _layout_of(owner: type) -> _Layout:
    layout = _Layout([], [])
    is_generic = bool(getattr(owner, "__parameters__", ()))  # a variable may stand for a model
    for name, field in fields_in(owner).items():
        if is_generic or any(is_model(class_of(part)) for part in parts_of(field.kind)):
            layout.nested.append((name, key_of(owner, field.keys[0])))
    for name, info in getattr(owner, "model_fields", {}).items():
        is_tag = class_of(info.annotation) is Literal and len(arguments_of(info.annotation)) == 1
        if not (info.is_required() or info.default_factory or is_tag):
            layout.defaults.append((name, key_of(owner, name), info.default))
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
        defaults, nested = _layout_of(owner)
        for name, key, default in defaults:
            if getattr(value, name) == default:
                yield value, name, plain, key
        for name, key in nested:
            yield from _defaults_in(getattr(value, name), plain.get(key))
    elif type(plain) is list and isinstance(value, Collection):
        for element, part in zip(value, plain, strict=False):
            yield from _defaults_in(element, part)
