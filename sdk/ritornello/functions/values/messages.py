"""Writes and reads the data of messages, which can come from any program."""

from codecs import BOM_UTF8
from contextlib import suppress
from itertools import accumulate
from typing import Any

import msgspec

from ritornello.functions.values.encoding import NotKept, encode

# Where Python itself gives up depends on its version and on the stack, so a replay could differ.
DEPTH_MAX = 500

_OTHERS = bytes(set(range(256)).difference(b'[]{}"'))
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes: 1 and -1


def is_too_deep(data: bytes) -> bool:
    """Whether data begins like JSON, and opens more than `DEPTH_MAX` lists and objects at once."""
    if len(data) <= DEPTH_MAX or data.removeprefix(BOM_UTF8).lstrip()[:1] not in {b"[", b"{"}:
        return False
    signs = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_STEPS, _OTHERS)
    steps = b"".join(signs.split(b'"')[::2])  # outside of texts
    return len(steps) > DEPTH_MAX and max(accumulate(memoryview(steps).cast("b"))) > DEPTH_MAX


def too_deep(what: str) -> str:
    """The text of the error for such data."""
    return f"{what} is nested too deeply: it can have {DEPTH_MAX} levels of lists and objects"


def write_message(data: object, what: str) -> bytes:
    """Encode the data of a message. Raises `NotKept` if a run could not receive it."""
    found = bytes(encode(data, Any, what))
    if is_too_deep(found):
        raise NotKept(too_deep(what))
    return found


def read_message(data: bytes) -> Any:  # noqa: ANN401 - any JSON
    """Decode data: JSON, or else text or bytes, for example from curl. Never raises."""
    if not data:
        return True  # not None, which `receive` returns after a timeout
    if not is_too_deep(data):
        with suppress(ValueError):
            return msgspec.json.decode(data.removeprefix(BOM_UTF8))  # as in files from Windows
    with suppress(UnicodeDecodeError):
        return data.decode("utf-8-sig")
    return data
