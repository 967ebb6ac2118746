"""Finds the part of a value that cannot be written as JSON, or that changes when it is read back.

`encode` uses this module only if a value cannot be written, or is different when it is read back.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from math import isfinite
from typing import Any

from ritornello.values.kinds import info_of_part, is_definite
from ritornello.values.readers import fields_of, write

_PLAIN = {type(None), bool, int, float, str, list, tuple, dict}
_NUMBERS = {float, Decimal}
_BYTES = {bytes, bytearray, memoryview}
# For each part of a value: path, argument for `info_of_part`, value, and value after reading back.
_Pairs = Iterator[tuple[str, Any, Any, Any]]


def unwritable(value: Any, error: Exception) -> str:  # noqa: ANN401 - any value
    """Explain why a value cannot be written as JSON. `error` is the exception from the attempt."""
    if isinstance(error, RecursionError):
        return "it is nested too deeply, or contains itself"
    for where, part in _parts(value, "$"):
        try:
            write(part)
        except UnicodeEncodeError as cause:
            wrong = cause.object[cause.start]
            return f"{_at(where)}the text has {wrong!a}, which is not valid Unicode: use bytes"
        except Exception as cause:  # noqa: BLE001 - a user's class may raise anything
            why = "the keys of a dict must be text or numbers" if isinstance(part, dict) else cause
            return f"{_at(where)}{why}"
    return str(error)


def not_finite(value: Any) -> str | None:  # noqa: ANN401 - any value
    """Find a number that JSON does not have, such as infinity. None if all numbers are fine."""
    for where, part in _parts(value, "$"):
        if isinstance(part, float) and not isfinite(part):
            return f"{_at(where)}JSON has no {part}"
    return None


def change(value: Any, back: Any, info: Any, where: str = "$") -> str | None:  # noqa: ANN401
    """Describe the first part that changes when the value is read back. None if nothing changes.

    `info` describes the annotation. A nested value may be converted to its annotated type: callers
    may pass a string for a `date`, or a `UUID` for a `str`.
    """
    if _is_same(value, back):
        return None

    # Unequal containers are accepted if each part is the same, or is converted on purpose.
    pairs = _pairs(value, back)
    if pairs is not None:
        for name, part, before, after in pairs:
            difference = change(before, after, info_of_part(part, info), where + name)
            if difference is not None:
                return difference
        return None

    if is_definite(info) and _is_meant(type(value), type(back)):
        return None

    old = _name(value)
    new = _name(back)
    if isinstance(value, float) and back is None:
        why = "JSON has no such number"
    elif old == new:
        old = f"this {old}"
        new = "another one"
        why = "its value changes when it is read back"
    else:
        why = f"annotate it as {type(value).__name__}, or convert it first"
    return f"{_at(where)}{old} comes back as {new}: {why}"


def _is_meant(old: type, new: type) -> bool:
    """Whether a value of one type may be passed for another."""
    if old in _BYTES or new in _BYTES:  # text would be read as Base64
        return False
    return old is not new and (new is str or (old in _PLAIN) != (new in _PLAIN))


def _is_same(value: Any, back: Any) -> bool:  # noqa: ANN401
    try:
        same = ([*value] if type(value) is tuple and type(back) is list else value) == back
    except Exception:  # noqa: BLE001 - a user's class may raise anything
        same = False
    if same is True:
        return True

    if isinstance(value, datetime) and isinstance(back, datetime):
        # In the hour when clocks are set back, times of different `tzinfo` are never equal.
        return value.utcoffset() == back.utcoffset() and (
            value.replace(tzinfo=None) == back.replace(tzinfo=None)
        )
    # NaN is not equal to itself.
    return type(value) is type(back) and type(value) in _NUMBERS and str(value) == str(back)


def _pairs(value: Any, back: Any) -> _Pairs | None:  # noqa: ANN401
    """Pair the parts of both values. None if the values have no parts to compare."""
    if isinstance(value, dict) and isinstance(back, dict):
        return _pairs_of_dicts(value, back)

    # Sets have no order, so their elements can be paired only after sorting.
    if isinstance(value, set | frozenset) and isinstance(back, set | frozenset):
        with suppress(Exception):  # the elements may not be sortable
            value, back = sorted(value), sorted(back)

    if isinstance(value, list | tuple) and isinstance(back, list | tuple):
        if len(value) == len(back):
            if all(map(_is_same, value, back)):  # fast path for long lists
                return iter(())
            both = enumerate(zip(value, back, strict=True))
            return ((f"[{n}]", n, before, after) for n, (before, after) in both)
    elif type(value) is type(back):
        names = field_names(value)
        if names or hasattr(value, "model_dump"):
            return (
                (f".{name}", name, getattr(value, name, None), getattr(back, name, None))
                for name in names
            )
    return None


def _pairs_of_dicts(value: dict[Any, Any], back: dict[Any, Any]) -> _Pairs:
    in_order = dict(zip(value, back, strict=True)) if len(value) == len(back) else {}
    for key, member in value.items():
        key_back = key
        if key not in back:
            if isinstance(key, str):
                continue  # a `TypedDict` drops keys that it does not name
            key_back = in_order.get(key, str(key))
            yield f", key {key!r}", None, key, key_back
        yield _item(key), key, member, back.get(key_back)


def _parts(value: Any, where: str) -> Iterator[tuple[str, Any]]:  # noqa: ANN401
    """Yield the path and value of each part, the innermost first, and then of the whole value."""
    if isinstance(value, dict):
        for key, member in value.items():
            yield from _parts(key, where)
            yield from _parts(member, where + _item(key))
    elif isinstance(value, list | tuple | set | frozenset):
        for number, member in enumerate(value):
            yield from _parts(member, f"{where}[{number}]")
    elif not hasattr(value, "model_dump"):  # Pydantic can write types that msgspec cannot
        for name in field_names(value):
            yield from _parts(getattr(value, name, None), f"{where}.{name}")
    yield where, value


def field_names(value: Any) -> list[str]:  # noqa: ANN401
    kind = type(value)
    if not hasattr(kind, "model_fields"):
        return [*getattr(kind, "__struct_fields__", ()), *(field.name for field in fields_of(kind))]
    # Skip private attributes, and excluded fields that cannot be written, such as a connection.
    names = [
        name
        for name, field in kind.model_fields.items()
        if not field.exclude or is_data(getattr(value, name, None))
    ]
    return [*names, *(value.__pydantic_extra__ or ())]


def is_data(value: Any) -> bool:  # noqa: ANN401
    try:
        write(value)
    except Exception:  # noqa: BLE001 - a user's class may raise anything
        return False
    return True


def _item(key: Any) -> str:  # noqa: ANN401
    return f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r}]"


def _at(where: str) -> str:
    return "" if where == "$" else f"at {where}: "


def _name(value: Any) -> str:  # noqa: ANN401
    if value is None or (isinstance(value, float) and not isfinite(value)):
        return str(value)
    return "text" if type(value) is str else type(value).__name__
