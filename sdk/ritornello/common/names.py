"""Names of themes, and their numbers.

The number is a hash of the name, so that any program knows it without asking the cluster.
"""

import hashlib
import re
from functools import lru_cache

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,99}")
NAMED = 2**31  # the numbers of themes with a name begin here
OUTBOX_THEME = "ritornello.outbox"  # its sessions are receipts of outboxes, not runs
_KNOWN_MAX = 65_536

_known: dict[int, str] = {}


@lru_cache(maxsize=4096)
def theme_number(name: str) -> int:
    """The number of the theme with this name. If the name has only digits, it is the number.

    A name begins with a letter or `_`. Up to 99 letters, digits, `_`, `.` and `-` follow.
    """
    if name.isascii() and name.isdigit():
        return int(name)
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid theme name: use up to 100 letters, digits, _, . and -, and "
            "begin with a letter or _"
        )
    number = NAMED + (int.from_bytes(hashlib.sha256(name.encode()).digest()[:4]) & (NAMED - 1))
    if len(_known) < _KNOWN_MAX:
        _known[number] = name
    return number


def theme_name(number: int) -> str | None:
    """The name of a theme, if this program has used it."""
    return _known.get(number)
