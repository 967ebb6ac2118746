"""Writes values as JSON."""

from functools import lru_cache
from typing import Any, Literal, NamedTuple

import msgspec

from ritornello.values.kinds import Kind, arguments_of, class_of, fields_in, is_model, parts_of


def no_data(kind: Kind) -> str:
    return f"values of type {getattr(kind, '__name__', kind)} cannot be stored; use a dataclass"


def _dump(value: Any) -> Any:  # noqa: ANN401 - a hook of msgspec
    is_mock = hasattr(type(value), "assert_called")  # it has every method, and records each call
    if not is_mock and hasattr(value, "model_dump"):  # Pydantic
        # `round_trip` leaves out computed fields.
        dumped = value.model_dump(mode="json", round_trip=True)
        if not hasattr(dumped, "model_dump"):  # such an object could lead to new ones for ever
            return dumped
    raise TypeError(no_data(type(value)))


def _dump_without_unset(value: Any) -> Any:  # noqa: ANN401 - a hook of msgspec
    dumped = _dump(value)
    _drop_unset(value, dumped)
    return dumped


write = msgspec.json.Encoder(enc_hook=_dump).encode
# Pydantic's `exclude_unset` would also drop tags, and the results of factories.
write_without_unset = msgspec.json.Encoder(enc_hook=_dump_without_unset).encode


def key_of(owner: Kind, name: str) -> str:
    """The key with which a model or dataclass writes a field."""
    if is_model(owner) and owner.model_config.get("serialize_by_alias"):
        return getattr(owner.model_fields.get(name), "serialization_alias", None) or name
    return name


class _Layout(NamedTuple):
    """Where to look for unset fields in a class."""

    defaults: list[tuple[str, str, object]]  # name, key and default of each field that can go
    nested: list[tuple[str, str]]  # name and key of each field that can contain a model


@lru_cache(1024)
def _layout_of(owner: type) -> _Layout:
    layout = _Layout([], [])
    for name, field in fields_in(owner).items():
        if any(is_model(class_of(part)) for part in parts_of(field.kind)):
            layout.nested.append((name, key_of(owner, name)))
    for name, info in getattr(owner, "model_fields", {}).items():
        is_tag = class_of(info.annotation) is Literal and len(arguments_of(info.annotation)) == 1
        if not (info.is_required() or info.default_factory or is_tag):
            layout.defaults.append((name, key_of(owner, name), info.default))
    return layout


def _drop_unset(value: Any, dumped: Any) -> None:  # noqa: ANN401 - any value
    """Delete the fields that the models in a value have left at their defaults."""
    if type(dumped) is dict and dict not in type(value).__mro__:
        owner: Kind = type(value)
        defaults, nested = _layout_of(owner)
        for name, key, default in defaults:
            # An unset field may have been changed in place, as by `append`.
            if name not in value.__pydantic_fields_set__ and getattr(value, name) == default:
                dumped.pop(key, None)
        for name, key in nested:
            is_root = name == "root" and getattr(value, "__pydantic_root_model__", False)
            _drop_unset(getattr(value, name), dumped if is_root else dumped.get(key))
    elif type(dumped) is dict:
        for element, part in zip(value.values(), dumped.values(), strict=False):
            _drop_unset(element, part)
    elif type(dumped) is list:
        for element, part in zip(getattr(value, "root", value), dumped, strict=False):
            _drop_unset(element, part)
