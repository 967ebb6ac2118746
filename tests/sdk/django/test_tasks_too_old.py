"""The backend for `django.tasks`, in a Django that has no tasks."""

import subprocess
import sys
from importlib.metadata import version

import pytest

WITHOUT_THE_BACKPORT = """
import sys
sys.modules["django_tasks"] = None
import ritornello.django.tasks
"""


@pytest.mark.live
@pytest.mark.skipif(not version("django").startswith("5."), reason="needs Django 5")
def test_django_5_is_told_to_upgrade():
    command = [sys.executable, "-c", WITHOUT_THE_BACKPORT]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    assert "needs Django 6, but this is Django 5.2" in done.stderr
