"""The settings of the tests' project. `SHOP_SETTINGS` has more of them, as JSON."""

import json
import os

SECRET_KEY = "only for tests"  # noqa: S105
INSTALLED_APPS = ["ritornello.django", "tests.sdk.django.project.shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    for alias in ("default", "other")
}

globals().update(json.loads(os.environ.get("SHOP_SETTINGS", "{}")))
