"""Values of users in answers: results, messages, and texts in summaries."""

import re
from codecs import BOM_UTF8
from datetime import UTC, datetime
from itertools import accumulate
from typing import Any

import msgspec
from msgspec import Raw

from ritornello_api.runs.records import json_of

DEPTH_MAX = 500  # workers refuse messages that are nested more deeply

_REFERENCE = re.compile(rb"ritornello:large:sha256:[0-9a-f]{64}")
_OTHERS = bytes(set(range(256)).difference(b'[]{}"'))
_LEVELS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes: 1 and -1
_UNSAFE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def reference_in(data: bytes) -> str | None:
    """The data as text, if it refers to a large value."""
    return data.decode() if _REFERENCE.fullmatch(data) else None


def is_too_deep(data: bytes) -> bool:
    """Whether data begins like JSON, and has more than `DEPTH_MAX` levels."""
    if data.removeprefix(BOM_UTF8).lstrip()[:1] not in {b"[", b"{"}:
        return False
    if data.count(b"[") + data.count(b"{") <= DEPTH_MAX:
        return False
    signs = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_LEVELS, _OTHERS)
    outside = b"".join(signs.split(b'"')[::2])  # of texts
    return max(accumulate(memoryview(outside).cast("b"))) > DEPTH_MAX


def shown(data: bytes) -> dict[str, Any]:
    """The field of an answer that shows a message or a step's result, as its function gets it."""
    if not data:
        return {"value": Raw(b"true")}
    if (reference := reference_in(data)) is not None:
        return {"value_reference": reference}
    if not is_too_deep(data) and (value := json_of(data.removeprefix(BOM_UTF8))) is not None:
        return {"value": value}
    try:
        return {"value": Raw(msgspec.json.encode(data.decode("utf-8-sig")))}
    except UnicodeDecodeError:
        return {"value_base64": data}


def one_line(text: str) -> str:
    """Replace line breaks and other control characters, so that a terminal can show the text."""
    return text if text.isprintable() else _UNSAFE.sub("\N{REPLACEMENT CHARACTER}", text)


def utc(at_ms: int) -> str:
    """A time in a summary."""
    try:
        return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}Z"
    except (OSError, OverflowError, ValueError):
        return "after the year 9999" if at_ms > 0 else "before the year 1"
