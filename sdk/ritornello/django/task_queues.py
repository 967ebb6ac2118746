"""Adds the functions for `django.tasks` to the project's app, if `TASKS` has our backend."""

from importlib import import_module

import django
from django.conf import settings
from django.core.signals import setting_changed

_PACKAGE = "ritornello.django.tasks"


def keep_queues_defined() -> None:
    """Define the functions now, and whenever a test changes `TASKS`."""
    if django.VERSION >= (6,):
        import_module("django.tasks")  # its receiver drops the old backends, so it must come first
    setting_changed.connect(_define)
    _define("TASKS")


def _define(setting: str, **_: object) -> None:
    if setting != "TASKS":
        return
    for alias, params in getattr(settings, "TASKS", {}).items():
        path = params.get("BACKEND", "")
        may_be_subclass = django.VERSION >= (6,) and not path.startswith("django.")
        if path.startswith(_PACKAGE) or may_be_subclass:
            ours = import_module(_PACKAGE).Backend  # says so if Django is too old
            backend = import_module("django.tasks").task_backends[alias]
            if isinstance(backend, ours):
                backend.define()
