"""Type information from annotations, for a value and its parts."""

from contextlib import suppress
from typing import Any, Never, NoReturn

import msgspec.inspect

from ritornello.values.readers import StandIn, no_data, reader_of, remembered

_EXAMPLES: tuple[Any, ...] = (None, True, 1.5, "", [], {})  # a value of each JSON type


@remembered
def fault_of(kind: Any) -> str | None:  # noqa: ANN401 - any type
    """Explain why no value of a type can be read back. None if some values can be read back."""
    if kind is NoReturn or kind is Never:  # the function never returns a value
        return None
    try:
        reader_of(kind)
    except Exception as error:  # noqa: BLE001 - a user's class may raise anything
        return str(error)
    with suppress(Exception):  # the type may contain itself
        return _fault_in(info_of(kind))
    return None


def _fault_in(info: Any) -> str | None:  # noqa: ANN401 - a type of `msgspec.inspect`
    if isinstance(info, msgspec.inspect.CustomType):
        kind = info.cls
        if hasattr(kind, "model_validate_json") or any(
            isinstance(example, kind) for example in _EXAMPLES
        ):
            return None
        return no_data(kind)
    fields = (field.type for field in getattr(info, "fields", ()) if field.required)
    return next(filter(None, map(_fault_in, fields)), None)


@remembered
def info_of(kind: Any) -> Any:  # noqa: ANN401 - any type
    with suppress(Exception):
        return msgspec.inspect.type_info(reader_of(kind).type)
    return None


def info_of_part(part: Any, info: Any) -> Any:  # noqa: ANN401 - any key
    """Return the description of a part of a value.

    `part` is a key, an index or the name of a field. For the keys of a dict, it is None.
    """
    if part is None:
        return getattr(info, "key_type", None)
    for option in getattr(info, "types", (info,)):  # a union has several types
        part_info = getattr(option, "value_type", None) or getattr(option, "item_type", None)
        if part_info is not None:
            return part_info
        if hasattr(option, "item_types"):
            return option.item_types[part]
        for field in getattr(option, "fields", ()):
            if field.name == part:
                return field.type
    return None


def is_definite(info: Any) -> bool:  # noqa: ANN401
    """Whether this is a single type, not `Any` or a union that msgspec cannot read."""
    if isinstance(info, msgspec.inspect.CustomType):
        return info.cls is not object and not isinstance(info.cls, StandIn)
    return info is not None and not isinstance(info, msgspec.inspect.AnyType)
