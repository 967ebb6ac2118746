"""Writes values as JSON."""

from collections import deque
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

import msgspec

from ritornello.values.kinds import Kind, is_model, is_subclass

_SUBSTITUTES = {dict: "a dict", deque: "a list", str: "a plain str", PurePath: "a str"}


class Handle:
    """An object with a connection, which is stored as plain data."""

    def _as_data(self) -> object:
        """The stored substitute. None if it cannot be stored."""


class MakesHandles:
    """An object with methods that return a `Handle`."""

    def _handle_for(self, answer: object, kwargs: Mapping[str, Any]) -> object:
        """Rebuild what a method has returned, from its stored data and its keyword arguments."""
        raise NotImplementedError


def as_data(value: object) -> object:
    return (value._as_data() or value) if isinstance(value, Handle) else value


def no_data(kind: Kind) -> str:
    fitting = (name for base, name in _SUBSTITUTES.items() if is_subclass(kind, base))
    is_secret = hasattr(kind, "get_secret_value")
    substitute = "the secret's name" if is_secret else next(fitting, "a dataclass")
    return f"values of type {getattr(kind, '__name__', kind)} cannot be stored; use {substitute}"


def dump(value: Any) -> Any:  # noqa: ANN401 - a hook of msgspec
    if (data := as_data(value)) is not value:
        return data
    is_mock = hasattr(type(value), "assert_called")  # it has every method, and records each call
    if not is_mock and hasattr(value, "model_dump"):  # Pydantic
        # `round_trip` leaves out computed fields.
        dumped = value.model_dump(mode="json", round_trip=True)
        if not hasattr(dumped, "model_dump"):  # such an object could lead to new ones for ever
            return dumped
    raise TypeError(no_data(type(value)))


write = msgspec.json.Encoder(enc_hook=dump).encode


def key_of(owner: Kind, name: str) -> str:
    """The key with which a model or dataclass writes a field."""
    if is_model(owner) and owner.model_config.get("serialize_by_alias"):
        return getattr(owner.model_fields.get(name), "serialization_alias", None) or name
    return name
