"""Writes and reads the data of messages, which can come from any program."""

from codecs import BOM_UTF8
from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any

import msgspec

from ritornello.runs.values import BARE_WORD, DEPTH_MAX, is_too_deep
from ritornello.values.changes import field_names
from ritornello.values.decimals import Parse, parse_keeping_amounts
from ritornello.values.encoding import NotKept, encode
from ritornello.values.unset import UNSET_MARK


def too_deep(what: str) -> str:
    return f"{what} is nested too deeply: it can have {DEPTH_MAX} levels of lists and objects"


def write_message(data: object, what: str) -> bytes:
    """Encode the data of a message. Raises `NotKept` if a run could not receive it."""
    try:
        encoded = bytes(encode(data, Any, what))
    except NotKept as error:
        if error.written is None or is_too_deep(bytes(error.written)):
            raise
        encoded = bytes(error.written)
        try:
            encode(_without_objects(data, what), Any, what)
        except NotKept as remaining:
            # A message has no annotation that its sender could change.
            advice = "put it into a dataclass field of type {}, or convert it first"
            raise remaining.with_advice(advice) from None
    if is_too_deep(encoded):
        raise NotKept(too_deep(what))
    return encoded


def _without_objects(data: object, what: str) -> object:
    """Check each dataclass or model against its own annotations, and replace it with None."""
    if isinstance(data, dict | frozendict):
        return {key: _without_objects(value, what) for key, value in data.items()}
    if isinstance(data, list | tuple):
        return [_without_objects(value, what) for value in data]
    if is_dataclass(data) or hasattr(data, "model_dump") or field_names(data):
        _check_object(data, what)
        return None
    return data


def _check_object(data: object, what: str) -> None:
    owner = type(data)
    try:
        encode(data, owner, what)
    except NotKept as error:
        variables = ", ".join(
            variable.__name__ for variable in getattr(owner, "__parameters__", ())
        )
        if not variables:
            raise
        advice = (
            f"the class {owner.__name__} leaves its type variable {variables} open. Use a subclass "
            f"that sets it, such as `class Saved({owner.__name__}[{{}}])`"
        )
        raise error.with_advice(advice) from None


def bare_word_in(data: bytes) -> bytes | None:
    """The JSON that a message may also mean, if it is a text such as `false` from `text/plain`."""
    if data.endswith(BARE_WORD):
        with suppress(ValueError):
            word = msgspec.json.decode(data, type=str).encode()
            msgspec.json.decode(word, type=bool | int | float | None)
            return word
    return None


def json_of_message(data: bytes) -> msgspec.Raw:
    """The JSON from which a message is read by type. Text and bytes become a string."""
    plain = read_message(data, parse_keeping_amounts)
    if UNSET_MARK in data and isinstance(plain, dict | list):
        return msgspec.Raw(data.removeprefix(BOM_UTF8))
    return msgspec.Raw(msgspec.json.encode(plain))


def read_message(data: bytes, parse: Parse = msgspec.json.decode) -> Any:  # noqa: ANN401 - any JSON
    """Decode data: JSON, or else text or bytes, for example from curl. Never raises."""
    if not data:
        return True  # not None, which `receive` returns after a timeout
    if not is_too_deep(data):
        with suppress(ValueError):
            # Files from Windows may begin with a byte order mark.
            return parse(data.removeprefix(BOM_UTF8))
    with suppress(UnicodeDecodeError):
        return data.decode("utf-8-sig")
    return data
