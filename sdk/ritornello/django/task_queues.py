"""Adds the functions for tasks to the project's app, if `TASKS` has our backend."""

from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec

import django
from django.conf import settings
from django.core.signals import setting_changed
from django.utils.module_loading import import_string
from django.utils.version import get_version_tuple

_PACKAGE = "ritornello.django.tasks"


def libraries() -> list[str]:
    """The packages for tasks that are installed, with Django's own first."""
    built_in = ["django.tasks"] if django.VERSION >= (6,) else []
    if find_spec("django_tasks") is None:
        return built_in
    is_old = get_version_tuple(import_module("django_tasks").__version__) < (0, 12)
    return built_in if is_old else [*built_in, "django_tasks"]


def keep_queues_defined() -> None:
    """Define the functions now, and whenever a test changes `TASKS`."""
    for library in libraries()[:1]:
        # The library's receiver drops the old backends, so it must be connected before ours.
        import_module(f"{library}.signals")
    setting_changed.connect(_define)
    _define("TASKS")


def _define(setting: str, **_: object) -> None:
    if setting != "TASKS":
        return
    for alias, params in getattr(settings, "TASKS", {}).items():
        if _is_ours(params.get("BACKEND", "")):
            backend = import_module(f"{_PACKAGE}.library").task_backends[alias]
            backend._define()
            backend._define_schedules()


def _is_ours(path: str) -> bool:
    """Whether a backend is ours, or a subclass of it."""
    if path.startswith(_PACKAGE):
        return True
    if libraries() and not path.startswith("django."):
        with suppress(Exception):  # Django reports the error when the backend is used
            backend = import_string(path)
            return isinstance(backend, type) and issubclass(
                backend, import_module(_PACKAGE).Backend
            )
    return False
