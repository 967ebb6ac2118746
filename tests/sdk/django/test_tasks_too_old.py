"""The backend for `django.tasks`, in a Django that has no tasks."""

from importlib.metadata import version

import pytest


@pytest.mark.skipif(not version("django").startswith("5."), reason="needs Django 5")
@pytest.mark.usefixtures("shop")
def test_django_5_is_told_to_upgrade():
    from django.core.exceptions import ImproperlyConfigured
    from django.test import override_settings

    with (
        pytest.raises(ImproperlyConfigured, match=r"needs Django 6, but this is Django 5\.2"),
        override_settings(TASKS={"default": {"BACKEND": "ritornello.django.tasks.Backend"}}),
    ):
        pass
