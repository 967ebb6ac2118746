"""A backend for `django.tasks`, whose tasks survive the death of their workers.

    TASKS = {"default": {"BACKEND": "ritornello.django.tasks.Backend"}}

It needs Django 6 or the backport `django_tasks`, and `"ritornello.django"` in `INSTALLED_APPS`.
"""

import django
from django.core.exceptions import ImproperlyConfigured

from ritornello.django.task_queues import libraries

if not libraries():
    raise ImproperlyConfigured(
        f"ritornello.django.tasks needs Django 6, but this is Django {django.get_version()}: "
        "upgrade Django, or install django-tasks 0.12"
    )

from ritornello.django.tasks.backend import Backend

__all__ = ["Backend"]
