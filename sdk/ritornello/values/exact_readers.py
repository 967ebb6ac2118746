"""Readers that keep what Pydantic alone would lose: digits of a `Decimal`, and unset fields."""

from contextlib import suppress
from decimal import Decimal
from typing import Any

from ritornello.values.decimals import (
    Parse,
    parse_keeping_amounts,
    parse_keeping_digits,
    with_decimals_as_text,
)
from ritornello.values.kinds import Kind, class_of, is_pydantic_class, parts_of, remembered
from ritornello.values.readers import Json, Reader, has_pydantic_marks, reader_of
from ritornello.values.unset import UNSET_MARK, read_leaving_unset


@remembered
def reader_in_sessions(kind: Kind) -> Reader:
    return _exact_reader_of(kind, parse_keeping_digits)


@remembered
def reader_in_runs(kind: Kind) -> Reader:
    return _exact_reader_of(kind, parse_keeping_amounts)


def _exact_reader_of(kind: Kind, parse: Parse) -> Reader:
    with suppress(NameError):  # the reader reports it, if it lasts
        if any(is_pydantic_class(part) or has_pydantic_marks(part) for part in parts_of(kind)):
            return _Exact(kind, parse)
    return reader_of(kind)


class _Exact:
    def __init__(self, kind: Kind, parse: Parse) -> None:
        self._kind = kind
        self._parse = parse
        self._decode = reader_of(kind).decode
        self._has_decimals = Decimal in map(class_of, parts_of(kind))

    def decode(self, data: Json) -> Any:  # noqa: ANN401 - any value
        json = bytes(data)
        return read_leaving_unset(json, self._read) if UNSET_MARK in json else self._read(json)

    def _read(self, json: bytes) -> Any:  # noqa: ANN401 - any value
        if self._has_decimals:
            json = with_decimals_as_text(json, self._kind, self._parse)
        return self._decode(json)
