"""Lines for people: text from users that is safe for logs and terminals, errors, and times."""

import re
from datetime import UTC, datetime

# Control characters, line breaks, characters that reorder the rest of a line, and lone surrogates.
_UNSAFE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def one_line(text: object) -> str:
    """Make text fit into one line: replace line breaks and other control characters.

    Otherwise, a key could add lines to a log, or change the colours of a terminal.
    """
    line = str(text)
    return line if line.isprintable() else _UNSAFE.sub("\N{REPLACEMENT CHARACTER}", line)


def error_line(kind: str, text: str) -> str:
    """Describe an error in one line: its type, and the first line of its text."""
    line = text.strip().partition("\n")[0].rstrip()
    return one_line(f"{kind}: {line}" if line else kind)


def utc(at_ms: int) -> str:
    """Format a time in UTC (RFC 3339). Times outside the years 1 to 9999 are described."""
    try:
        moment = datetime.fromtimestamp(at_ms / 1000, UTC)
    except OSError, OverflowError, ValueError:
        return "after the year 9999" if at_ms > 0 else "before the year 1"
    return moment.isoformat(sep=" ", timespec="seconds").removesuffix("+00:00") + "Z"
