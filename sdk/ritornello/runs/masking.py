"""Masks the credentials in the URLs of an error's text, before the cluster stores it."""

import re

_MASK = "***"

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


def mask_urls(text: str) -> str:
    """Replace the password and all query values of each URL."""
    if "@" in text:
        text = _PASSWORD.sub(rf"\g<1>{_MASK}", text)
        text = _TOKEN_AS_USER.sub(rf"\g<1>{_MASK}", text)

    query = _QUERY.search(text) if "=" in text else None
    if query is None:
        return text
    # An invalid URL may contain spaces, so its parameters can follow anywhere.
    return text[: query.start()] + _PARAMETER.sub(_mask_parameter, text[query.start() :])


def _mask_parameter(parameter: re.Match[str]) -> str:
    name, value = parameter.groups()
    length = len(value.rstrip(_AFTER_URL))
    return name + _MASK + value[length:] if length else parameter[0]
