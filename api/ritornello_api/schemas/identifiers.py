"""How sessions, keys and themes are written for clients.

A session's id is opaque to clients: a short string that is safe in a URL. The id is the session's
number in lower-case hexadecimal without leading zeros, so that each session has exactly one id. A
key is text, which the cluster stores as UTF-8. A theme is a number or a name. A name is
hashed to get the theme's number, so any program can compute the number.
"""

import re
from functools import lru_cache
from hashlib import sha256
from typing import Final

from ritornello_state.limits import THEME_MAX

SESSION_TEXT_MAX: Final = 16  # characters
SESSION_TEXT_PATTERN: Final = "^[1-9a-f][0-9a-f]{0,15}$"

THEME_PATTERN: Final = "^([A-Za-z_][A-Za-z0-9_.-]{0,99}|[0-9]{1,10})$"
A_NAME: Final = "a letter or '_', then up to 99 letters, digits, '_', '.' and '-'"
A_THEME: Final = f"a theme is a number up to {THEME_MAX}, or a name: {A_NAME}"
NAMED_THEMES: Final = 2**31  # lowest number for a theme with a name

WORKER_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")

_HEX_DIGITS: Final = "0123456789abcdef"
_THEME_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,99}")


def session_text(session_id: int) -> str:
    """A session's id as clients see it."""
    return hex(session_id)[2:]  # noqa: FURB116 - compiled formats are slow


def session_number(text: str) -> int | None:
    """Parse the id of a session; None if it is invalid."""
    # `int` also accepts other spellings, such as `0x2F`. `strip` is faster than a pattern.
    if not 0 < len(text) <= SESSION_TEXT_MAX or text[0] == "0" or text.strip(_HEX_DIGITS):
        return None
    return int(text, 16)


def whole_number(text: str, most: int) -> int | None:
    """Parse a decimal number; None if it is invalid or above `most`.

    Checks the length before it calls `int`, which is slow for long texts, and raises an error for
    more than 4300 digits.
    """
    if not text.isascii() or not text.isdigit() or len(text) > len(str(most)):
        return None
    number = int(text)
    return number if number <= most else None


@lru_cache(maxsize=4096)
def theme_number(text: str) -> int | None:
    """Parse the number or the name of a theme, and return its number; None if it is invalid."""
    if not _THEME_NAME.fullmatch(text):
        return whole_number(text, THEME_MAX)
    digest = int.from_bytes(sha256(text.encode()).digest()[:4], "big")
    return NAMED_THEMES + digest % NAMED_THEMES


def may_be_named(theme: int) -> bool:
    """Whether this number is in the range of named themes. The cluster may not know the name."""
    return theme >= NAMED_THEMES


def key_text(key: bytes) -> str:
    """A key as clients see it. Invalid UTF-8, which only embedded nodes can store, is escaped."""
    return key.decode("utf-8", "backslashreplace")
