"""The text of files that people write."""

import codecs


def text_in(content: bytes) -> str:
    """Decode UTF-8, or UTF-16 as PowerShell writes it. Raises UnicodeDecodeError."""
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_wide else "utf-8-sig")  # both drop the byte order mark
