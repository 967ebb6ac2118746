"""Writes and reads the values in a session's chunks and messages."""

from codecs import BOM_UTF8
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, ClassVar, Protocol

import msgspec

from ritornello.system.text import NotUtf8Error, text_in
from ritornello.values.encoding import NotKept, check_kind, encode
from ritornello.values.faults import fault_in, outer_names_in
from ritornello.values.readers import reader_of, write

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
    try:
        return reader_of(kind).decode(data.removeprefix(BOM_UTF8))
    except _UNREADABLE as error:
        fault = _fault_in(data, error, kind)
    # Outside of `except`, the error has no context that an error tracker could show.
    raise ValueError(f"{what}: {fault}")


def _fault_in(data: bytes, error: BaseException, kind: Any) -> str:  # noqa: ANN401 - any type
    try:
        text_in(data)
    except NotUtf8Error as wrong_encoding:
        return f"it {wrong_encoding}"
    return fault_in(error, kind)


def _drop_unset_nulls(value: Any, plain: object) -> None:  # noqa: ANN401 - any value
    """Delete the Pydantic fields that were left at None from a value's decoded JSON.

    Other defaults stay, because they may be different in the worker's process.
    """
    if isinstance(plain, list) and isinstance(value, list | tuple):
        for element, plain_element in zip(value, plain, strict=False):
            _drop_unset_nulls(element, plain_element)
    elif isinstance(plain, dict):
        fields = getattr(type(value), "model_fields", {})
        for name in [*plain]:
            # A field with a factory has no `default`, so it stays.
            is_optional = name in fields and fields[name].default is None
            if is_optional and name not in value.model_fields_set:
                del plain[name]
            else:
                nested = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
                _drop_unset_nulls(nested, plain[name])


class InvalidPayload(ValueError):
    """A session's first chunk does not fit its handler. The text quotes no data."""


class PayloadType:
    """The type of the first chunk of a handler's sessions."""

    def __init__(self, kind: Any, handler: str) -> None:  # noqa: ANN401 - any type
        """Raises TypeError if no value of this type can be stored."""
        self.kind = kind
        self._what = f"the payload of {handler}"
        check_kind(kind, self._what)
        self._decode = reader_of(kind).decode

    def write(self, payload: object) -> bytes:
        """Encode a payload. Raises TypeError if the handler would not get the same value."""
        chunk = bytes(encode(payload, self.kind, self._what))
        if isinstance(payload, dict) and (names := outer_names_in(self.kind)):
            self._refuse_unknown(payload.keys() - names, chunk)
        return self._without_unset_nulls(payload, chunk) if b"null" in chunk else chunk

    def _without_unset_nulls(self, payload: object, chunk: bytes) -> bytes:
        """Let unset fields arrive as unset, or a partial update would erase data."""
        with suppress(Exception):  # a user's class may raise anything
            plain = reader_of(Any).decode(chunk)
            _drop_unset_nulls(payload, plain)
            shorter = write(plain)
            # With fewer fields, the payload could read as another member of a union.
            if len(shorter) < len(chunk) and self._decode(shorter) == self._decode(chunk):
                return shorter
        return chunk

    def _refuse_unknown(self, undeclared: set[object], chunk: bytes) -> None:
        """Readers ignore unknown fields, so a misspelt key would silently become a default."""
        if not undeclared:
            return
        kept = reader_of(Any).decode(write(self._decode(chunk)))
        for key in undeclared:
            if isinstance(key, str) and key not in kept:
                raise NotKept(f"{self._what} has no field {key!r}")

    def read(self, chunk: bytes) -> Any:  # noqa: ANN401 - any value
        """Decode a payload. Raises `InvalidPayload`."""
        try:
            return self._decode(chunk.removeprefix(BOM_UTF8))
        except _UNREADABLE as error:
            fault = _fault_in(chunk, error, self.kind) if chunk else "the session has no data"
        raise InvalidPayload(fault)
