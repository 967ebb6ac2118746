"""Encodes and decodes cursors, with which clients request the next page of a list."""

import base64
import binascii
from collections.abc import Mapping

from ritornello_api.schemas.problems import bad_request

_NUMBER_BYTES = 8


def cursor_text(*numbers: int) -> str:
    data = b"".join(number.to_bytes(_NUMBER_BYTES, "big") for number in numbers)
    return base64.urlsafe_b64encode(bytes([len(numbers)]) + data).decode()


def cursor_in(query: Mapping[str, str], *begin: int) -> tuple[int, ...]:
    """Decode the cursor in a query, or return `begin` without one. Raises `Refusal`."""
    text = query.get("cursor")
    if text is None:
        return begin
    try:
        data = base64.b64decode(text.encode("ascii"), altchars=b"-_", validate=True)
    except UnicodeEncodeError, binascii.Error:
        data = b""
    if len(data) != 1 + len(begin) * _NUMBER_BYTES or data[0] != len(begin):
        raise bad_request("the cursor is invalid; leave it out to start with the first page")
    offsets = range(1, len(data), _NUMBER_BYTES)
    return tuple(int.from_bytes(data[offset : offset + _NUMBER_BYTES], "big") for offset in offsets)
