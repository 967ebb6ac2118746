"""Durable functions in a Django project. Add `"ritornello.django"` to `INSTALLED_APPS`.

    # shop/durable.py
    from ritornello.django import app

    @app.function
    def ship(order_id: int) -> None: ...

`app` is a `ritornello.sync.App`, configured by the `RITORNELLO` setting. Each installed app's
`durable` module is imported when Django starts. `manage.py ritornello run` starts a worker.
"""

from typing import TYPE_CHECKING

from ritornello.django.conf import project_app
from ritornello.django.outbox import Outbox, start_on_commit
from ritornello.sync import App

__all__ = ["Outbox", "app", "start_on_commit"]

app: App  # The project's app.

if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> App:
        # Made at first use, because the settings may name a module that imports models.
        if name != "app":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return project_app()
