"""Masks the credentials in an error's URLs and HTTP headers, before the cluster stores it."""

import re

MASK = "***"

# A password may contain unescaped `@` and `/`. Digits before a path are a port. The bounds keep the
# time linear.
_PASSWORD = re.compile(
    r"(://[^\s:/\[]{0,256}:)(?![0-9]{1,5}[/?#])(?:[^\s?]{1,2048}|[^\s@]{1,2048})(?=@)"
)
_TOKEN_AS_USER = re.compile(r"(https?://)[^\s:/?@]{1,2048}(?=@)")
# HTTP libraries often name only the path, so a query needs no scheme before it.
_QUERY = re.compile(r"\S[?#][^\s=?#&]+=")
_PARAMETER = re.compile(r"([?#&][^\s=?#&]+=)(?!=)([^\s&\"]+)")
_AFTER_URL = "'`)]}>,.:;"

# A path without its host counts only after these words. Elsewhere, it may be that of a file.
_PATH = re.compile(
    r"((?:https?|wss?)://[^\s/]{1,512}|(?:url[:=] ?|GET |POST |PUT |characters\. )['\"]?)"
    r"(/[^\s?#'\"]+)"
)
_LONG_WORD = re.compile(r"[\w%=-]{20,}", re.ASCII)
_UNBROKEN = re.compile("[a-z0-9]{20}", re.IGNORECASE)

_HEADER_END = r"(?i:-token|-secret|(?:api|access|auth|secret|subscription)-key|apikey)"
_HEADER = rf"(?:(?i:authorization|cookie)|{_HEADER_END})"
_HEADER_NAME = re.compile(rf"[\w-]{{0,64}}{_HEADER}")
# A header in a dict or a pair, or a value that a library rejects, often for a final line break
_QUOTED_VALUE = re.compile(
    rf"""((?:{_HEADER}['"]: ?|\(b?['"][\w-]{{0,64}}{_HEADER}['"], |header value:? )b?(['"]))"""
    r"(?:\\.|(?!\2).)+"
)
# In lower case, "authorization: declined" is more often a sentence than a header.
_HEADER_LINE = re.compile(rf"((?:Authorization|Cookie|{_HEADER_END}): )[^\r\n'\"]+")
_BEARER = re.compile(r"([Bb]earer )(?![a-z]{1,15}(?![\w~+/=-]))[\w.~+/=-]+")


def mask_credentials(text: str) -> str:
    """Replace the passwords, query values and tokens in URLs, and the values of secret headers."""
    if "@" in text:
        text = _PASSWORD.sub(rf"\g<1>{MASK}", text)
        text = _TOKEN_AS_USER.sub(rf"\g<1>{MASK}", text)
    text = _PATH.sub(lambda path: path[1] + _LONG_WORD.sub(_mask_token, path[2]), text)
    for value in (_QUOTED_VALUE, _HEADER_LINE, _BEARER):
        text = value.sub(rf"\g<1>{MASK}", text)

    query = _QUERY.search(text) if "=" in text else None
    if query is None:
        return text
    # An invalid URL may contain spaces, so its parameters can follow anywhere.
    return text[: query.start()] + _PARAMETER.sub(_mask_parameter, text[query.start() :])


def is_secret_header(name: object) -> bool:
    return isinstance(name, str) and _HEADER_NAME.fullmatch(name) is not None


def _mask_token(long_word: re.Match[str]) -> str:
    """UUIDs and names such as `report-2026-first-quarter` stay, because they explain an error."""
    word = long_word[0]
    has_mixed_case = word not in {word.lower(), word.upper()}
    return MASK if has_mixed_case or _UNBROKEN.search(word) else word


def _mask_parameter(parameter: re.Match[str]) -> str:
    name, value = parameter.groups()
    length = len(value.rstrip(_AFTER_URL))
    return name + MASK + value[length:] if length else parameter[0]
