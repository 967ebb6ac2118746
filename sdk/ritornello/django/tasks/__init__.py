"""A backend for `django.tasks`, whose tasks survive the death of their workers.

    TASKS = {"default": {"BACKEND": "ritornello.django.tasks.Backend"}}

It needs Django 6, and `"ritornello.django"` in `INSTALLED_APPS`.
"""

import django
from django.core.exceptions import ImproperlyConfigured

if django.VERSION < (6,):
    raise ImproperlyConfigured(
        f"ritornello.django.tasks needs Django 6, but this is Django {django.get_version()}: "
        "upgrade Django, or remove the backend from TASKS and use @app.function"
    )

from ritornello.django.tasks.backend import Backend

__all__ = ["Backend"]
