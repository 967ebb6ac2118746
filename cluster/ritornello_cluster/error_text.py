"""Turns exceptions into reasons for messages."""

import re

_WORDS = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")

# Python raises these exceptions without a text.
_SILENT = {
    ConnectionResetError: "the connection was reset",
    EOFError: "the data ended too early",
    MemoryError: "out of memory",
    TimeoutError: "no answer in time",
}


def reason_of(error: BaseException) -> str:
    """The text of an exception, or its type in plain words if it has none."""
    text = str(error).strip()
    if text and not isinstance(error, KeyError):  # the text of a KeyError is only the key
        return text
    for kind, reason in _SILENT.items():
        if isinstance(error, kind):
            return reason
    words = _WORDS.split(type(error).__name__.strip("_"))
    name = " ".join(word if word.isupper() else word.lower() for word in words)
    return f"{name}: {text}" if text else name
