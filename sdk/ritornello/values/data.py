"""Writes and reads the values in a session's chunks and messages."""

from codecs import BOM_UTF8
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, ClassVar, Protocol

import msgspec

from ritornello.values.changes import dropped_fields
from ritornello.values.encoding import check_kind, check_supported, check_unions, encode_input
from ritornello.values.exact_readers import reader_in_sessions
from ritornello.values.faults import fault_in
from ritornello.values.unset import write_marking_unset

# Other errors come from a bug in the user's class, and say nothing about the data.
_UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_MARKS = ("__dataclass_fields__", "__attrs_attrs__", "model_dump")


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _Attrs(Protocol):
    __attrs_attrs__: ClassVar[Any]


class _Model(Protocol):
    def model_dump(self) -> Any: ...  # noqa: ANN401 - as in Pydantic's root models


# For type checkers, a TypedDict is a `Mapping`, but no `dict`.
Structured = Mapping[str, Any] | list[Any] | msgspec.Struct | _Dataclass | _Attrs | _Model


def is_structured(value: object) -> bool:
    """Whether a value is stored as JSON: a dict, a list, a dataclass or a model."""
    return is_structured_class(type(value))


def is_structured_class(kind: type) -> bool:
    return issubclass(kind, dict | list | msgspec.Struct) or any(
        hasattr(kind, mark) for mark in _MARKS
    )


def read(data: bytes, kind: Any, what: str) -> Any:  # noqa: ANN401 - any value
    """Decode JSON as a type. Raises ValueError, which quotes no data."""
    check_supported(kind, "the value")
    data = data.removeprefix(BOM_UTF8)
    try:
        return reader_in_sessions(kind).decode(data)
    except _UNREADABLE as error:
        fault = fault_in(error, data, kind)
    # Outside of `except`, the error has no context that an error tracker could show.
    raise ValueError(f"{what}: {fault}")


class InvalidPayload(ValueError):
    """A session's first chunk does not fit its handler. The text quotes no data."""


class PayloadType:
    """The type of the first chunk of a handler's sessions."""

    def __init__(self, kind: Any, handler: str) -> None:  # noqa: ANN401 - any type
        """Raises TypeError if no value of this type can be stored, or its unions are ambiguous."""
        self.kind = kind
        self._what = f"the payload of {handler}"
        check_kind(kind, self._what)
        check_unions(kind, self._what)
        self._decode = reader_in_sessions(kind).decode

    def write(self, payload: object) -> bytes:
        """Encode a payload. Raises TypeError if the handler would not get the same value."""
        return bytes(encode_input(payload, self.kind, self._what))

    def unknown_fields(self, chunk: bytes) -> list[str]:
        """The names of the fields that `read` ignores, at any depth."""
        with suppress(Exception):  # a user's class may raise anything
            payload = self.read(chunk)
            if write_marking_unset(payload) != chunk:  # saves the search
                return sorted({*dropped_fields(read(chunk, Any, self._what), payload, self.kind)})
        return []

    def read(self, chunk: bytes) -> Any:  # noqa: ANN401 - any value
        """Decode a payload. Raises `InvalidPayload`."""
        chunk = chunk.removeprefix(BOM_UTF8)
        try:
            return self._decode(chunk)
        except _UNREADABLE as error:
            fault = fault_in(error, chunk, self.kind) if chunk else "the session has no data"
        raise InvalidPayload(fault)
