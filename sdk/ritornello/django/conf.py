"""Reads the setting `RITORNELLO`, and makes the project's app from it."""

from collections.abc import Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from ritornello.sync import App

# The keys that are arguments of `App`.
_ARGUMENTS = {
    "URL": "urls",
    "TOKEN": "token",
    "TLS": "tls",
    "OPTIONS": "options",
    "LARGE_VALUES": "large_values",
}
_KEYS = (*_ARGUMENTS, "APP", "IMPORTS")


def setting() -> Mapping[str, Any]:
    """The setting `RITORNELLO`. Raises `ImproperlyConfigured`."""
    found = getattr(settings, "RITORNELLO", {})
    if not isinstance(found, Mapping):
        raise ImproperlyConfigured(
            'RITORNELLO must be a dict, such as {"URL": "http://127.0.0.1:7601"}'
        )
    for key in found:
        if key not in _KEYS:
            near = get_close_matches(str(key).upper(), _KEYS, 1)
            cure = f"did you mean {near[0]}?" if near else f"its keys are {', '.join(_KEYS)}"
            raise ImproperlyConfigured(f"RITORNELLO has no key {key!r}; {cure}")
    return found


@cache
def project_app() -> App:
    """The project's app. Raises `ImproperlyConfigured`."""
    given = setting()
    if "APP" in given:
        found: App = import_string(given["APP"])
        return found
    return App(**{name: given[key] for key, name in _ARGUMENTS.items() if key in given})
