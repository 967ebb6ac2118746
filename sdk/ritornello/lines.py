"""Makes text from users safe for logs and terminals."""

import re

# Control characters, line breaks, characters that reorder the rest of a line, and halves of pairs.
_UNSAFE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def one_line(text: object) -> str:
    """Make text fit into one line: replace line breaks and other control characters.

    Otherwise, a key could add lines to a log, or change the colours of a terminal.
    """
    found = str(text)
    return found if found.isprintable() else _UNSAFE.sub("\N{REPLACEMENT CHARACTER}", found)
