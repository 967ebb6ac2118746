"""Reads the setting `RITORNELLO`, and makes the project's app from it."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from difflib import get_close_matches
from functools import cache
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from ritornello.app.base import AppBase
from ritornello.functions.options import errors_of
from ritornello.functions.steps import is_on
from ritornello.functions.values.secrets import Secrets
from ritornello.limits import Options
from ritornello.sync import App
from ritornello.transport.nodes import node_urls

MODULE = "durable"  # this module of each installed app is imported

# The keys that are arguments of `App`.
_ARGUMENTS = {
    "URL": "urls",
    "TOKEN": "token",
    "TLS": "tls",
    "OPTIONS": "options",
    "LARGE_VALUES": "large_values",
    "SECRETS": "secrets",
    "SEALED": "sealed",
    "GUARD": "guard",
    "ERRORS": "errors",
}
_KEYS = (*_ARGUMENTS, "APP", "HOOKS", "IMPORTS", "OUTBOXES")


def setting() -> Mapping[str, Any]:
    """The setting `RITORNELLO`. Raises `ImproperlyConfigured`."""
    values = getattr(settings, "RITORNELLO", {})
    if not isinstance(values, Mapping):
        raise ImproperlyConfigured(
            'RITORNELLO must be a dict, such as {"URL": "http://127.0.0.1:7601"}'
        )
    for key in values:
        if key not in _KEYS:
            near = get_close_matches(str(key).upper(), _KEYS, 1)
            cure = f"did you mean {near[0]}?" if near else f"its keys are {', '.join(_KEYS)}"
            raise ImproperlyConfigured(f"RITORNELLO has no key {key!r}; {cure}")
    return values


@cache
def project_app() -> App:
    """The project's app. Raises `ImproperlyConfigured`."""
    values = setting()
    # None counts as unset, because a setting may come from `os.environ.get`.
    arguments = {key: values[key] for key in _ARGUMENTS if values.get(key) is not None}
    if values.get("APP") is not None:
        if arguments:
            raise ImproperlyConfigured(
                f"RITORNELLO has APP, so {next(iter(arguments))} has no effect: pass it to that app"
            )
        app = _resolve(values["APP"], "APP")
        if not isinstance(app, AppBase):
            raise ImproperlyConfigured(
                f'RITORNELLO["APP"] is a {type(app).__name__}: name an app, as in "shop.work.app"'
            )
        sync_app: App = app.sync
        return sync_app

    # Check the keys one by one, so that an error names its key.
    with _key("URL"):
        if "URL" in arguments:
            arguments["URL"] = node_urls(arguments["URL"])
    with _key("OPTIONS"):
        if not isinstance(options := arguments.get("OPTIONS", Options()), Options):
            arguments["OPTIONS"] = Options(**options)
    with _key("SECRETS"):
        Secrets(arguments.get("SECRETS"))
    for key in ("SEALED", "GUARD"):
        with _key(key):
            is_on(arguments.get(key), "it", default=True)
    with _key("ERRORS"):
        errors_of(arguments.get("ERRORS"))

    with _key("LARGE_VALUES"):
        return App(**{_ARGUMENTS[key]: value for key, value in arguments.items()})


def imports() -> Sequence[str]:
    """The names of more modules with functions."""
    return _read_list("IMPORTS")


def add_own_hooks(app: App) -> None:
    """Add the hooks that the setting names. Raises `ImproperlyConfigured`."""
    for entry in _read_list("HOOKS"):
        hooks = _resolve(entry, "HOOKS")
        with _key("HOOKS"):
            app.add_hooks(hooks() if isinstance(hooks, type) else hooks)


def _read_list(key: str) -> Sequence[Any]:
    entries = setting().get(key) or ()
    if not isinstance(entries, list | tuple):
        raise ImproperlyConfigured(f'RITORNELLO["{key}"] must be a list: write [{entries!r}]')
    return entries


def _resolve(value: object, key: str) -> Any:  # noqa: ANN401 - anything that is named
    """Import what a dotted path names. Other values stay as they are."""
    if not isinstance(value, str):
        return value
    with _key(key, (ImportError,)):
        return import_string(value.replace(":", "."))


@contextmanager
def _key(key: str, kinds: tuple[type[Exception], ...] = (TypeError, ValueError)) -> Iterator[None]:
    """Say which key has caused an error."""
    try:
        yield
    except kinds as error:
        raise ImproperlyConfigured(f'RITORNELLO["{key}"]: {error}') from error
