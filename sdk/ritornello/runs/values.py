"""Values of users: results and messages, which can come from any program."""

import re
from codecs import BOM_UTF8
from itertools import accumulate
from typing import Any

import msgspec
from msgspec import Raw

from .records import SECRET_ID, read_as

# The deepest nesting of a value. Python's own limit depends on its version and on the current
# stack, so without a fixed limit, a replay could differ from the first attempt.
DEPTH_MAX = 500
LARGE = "ritornello:large:sha256:"  # begins the reference to a large value
# Follows the JSON text of a `text/plain` message that could also be a number, `true`, `false`
# or `null`. It is white space, so the JSON stays valid.
BARE_WORD = b"\t"
SEALED = "ritornello:sealed:"  # begins a sealed value, which readers treat as a reference

_SEALED = re.compile(SEALED + SECRET_ID + ":[A-Za-z0-9+/=]{44,}+")
_REFERENCE = re.compile(f"{LARGE}[0-9a-f]{{64}}|{_SEALED.pattern}".encode())
_SEALED_WITH = re.compile(f"{SEALED}({SECRET_ID}):".encode())
_SEALED_RUN = re.compile(f'([{{]"function":"[^"]*+","args":")?{SEALED}'.encode())
_OTHERS = bytes(set(range(256)).difference(b'[]{}"'))
# Maps opening brackets to 1, and closing brackets to -1 as a signed byte.
_LEVELS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_values = msgspec.json.Decoder(Raw)


def reference_in(data: bytes) -> str | None:
    """The data as text, if it refers to a large value, or is sealed."""
    return data.decode() if _REFERENCE.fullmatch(data) else None


def is_sealed(value: object) -> bool:
    return isinstance(value, str) and _SEALED.fullmatch(value) is not None


def is_sealed_run(first_chunk: bytes) -> bool:
    """Whether a chunk is a sealed call or result. It may be large, so only its start is read."""
    return _SEALED_RUN.match(first_chunk) is not None


def secrets_in(data: bytes) -> list[str]:
    """The id of the secret of each sealed value in the data."""
    return [secret_id.decode() for secret_id in _SEALED_WITH.findall(data)]


def is_too_deep(data: bytes) -> bool:
    """Whether data begins like JSON, and has more than `DEPTH_MAX` levels."""
    if len(data) <= DEPTH_MAX or data.removeprefix(BOM_UTF8).lstrip()[:1] not in {b"[", b"{"}:
        return False
    if data.count(b"[") + data.count(b"{") <= DEPTH_MAX:
        return False
    signs = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_LEVELS, _OTHERS)
    brackets = b"".join(signs.split(b'"')[::2])  # skip the brackets inside strings
    return max(accumulate(memoryview(brackets).cast("b")), default=0) > DEPTH_MAX


def json_of(data: bytes) -> Raw | None:
    """Data as a part of an answer; None unless it is JSON."""
    return read_as(_values, data)


def shown(data: bytes) -> dict[str, Any]:
    """The field of an answer that shows a message or a step's result, as its function gets it."""
    if not data:
        return {"value": Raw(b"true")}
    if (reference := reference_in(data)) is not None:
        return {"value_reference": reference}
    value = None if is_too_deep(data) else json_of(data.removeprefix(BOM_UTF8))
    if value is not None:
        return {"value": value}
    try:
        return {"value": Raw(msgspec.json.encode(data.decode("utf-8-sig")))}
    except UnicodeDecodeError:
        return {"value_base64": data}
