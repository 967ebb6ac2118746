"""Decodes the files that people write. They must be UTF-8."""


class NotUtf8Error(ValueError):
    """The message follows the name of the file."""

    def __init__(self) -> None:
        super().__init__("is not UTF-8; save it as UTF-8")


def text_in(content: bytes) -> str:
    """Decode UTF-8, and drop a byte order mark. Raises `NotUtf8Error`."""
    # No text has a zero byte. With them, UTF-16 without a byte order mark would pass as UTF-8.
    if b"\0" in content:
        raise NotUtf8Error
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise NotUtf8Error from None  # the cause holds the content, which may be a secret
