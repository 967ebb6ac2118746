"""System checks, for `manage.py check`."""

import os
import sys
from collections.abc import Iterator

from django.apps import apps
from django.conf import settings
from django.core.checks import Warning as Doubt

from ritornello.app.base import AppBase
from ritornello.django.conf import MODULE, imports, project_app

_OF_BACKEND = {"BACKEND", "QUEUES", "OPTIONS", "ENQUEUE_ON_COMMIT"}


def check(**_: object) -> list[Doubt]:
    """Find what would silently lose runs or writes."""
    return [*_other_apps(), *_without_autocommit(), *_misplaced_settings()]


def _other_apps() -> Iterator[Doubt]:
    main_app = project_app()
    for module in [*(f"{config.name}.{MODULE}" for config in apps.get_app_configs()), *imports()]:
        for name, value in getattr(sys.modules.get(module), "__dict__", {}).items():
            # `isinstance` would evaluate lazy objects.
            if (
                issubclass(type(value), AppBase)
                and value.sync is not main_app
                and value._parts.work
            ):
                yield Doubt(
                    f"{module}.{name} is not the project's app, so `manage.py ritornello run` does "
                    f"not run its {'functions' if value._definitions else 'handlers'}.",
                    hint="Use `from ritornello.django import app`, or set "
                    f'RITORNELLO = {{"APP": "{module}.{name}"}}.',
                    id="ritornello.W001",
                )


def _without_autocommit() -> Iterator[Doubt]:
    for alias, database in settings.DATABASES.items():
        if not database.get("AUTOCOMMIT", True):
            yield Doubt(
                f"The database {alias!r} has AUTOCOMMIT off. A step that does not commit its "
                "writes counts as done, although they are lost.",
                hint="Remove the setting, or end each step with `transaction.commit()`.",
                id="ritornello.W002",
            )


def _misplaced_settings() -> Iterator[Doubt]:
    names = [
        f"TASKS[{alias!r}][{key!r}]"
        for alias, entry in getattr(settings, "TASKS", {}).items()
        for key in entry
        if str(entry.get("BACKEND")).startswith("ritornello.") and key not in _OF_BACKEND
    ]
    url = getattr(settings, "RITORNELLO_URL", None)
    if url and url != os.environ.get("RITORNELLO_URL") and not hasattr(settings, "RITORNELLO"):
        names.append("RITORNELLO_URL")
    for name in names:
        yield Doubt(
            f"The setting {name} has no effect.",
            hint='Name the cluster in RITORNELLO = {"URL": ...}, and options of tasks in OPTIONS.',
            id="ritornello.W003",
        )
