"""What happens when Django starts."""

from functools import cache
from importlib import import_module

from django.apps import AppConfig
from django.core import checks
from django.db.backends.signals import connection_created
from django.utils.module_loading import autodiscover_modules

from ritornello.django import shared_connection
from ritornello.django.async_to_sync import watch_async_to_sync
from ritornello.django.checks import check
from ritornello.django.conf import MODULE, add_own_hooks, imports, project_app
from ritornello.django.connections import (
    Connections,
    ask_default_database,
    has_default_database,
    is_outage,
)
from ritornello.django.outbox import aliases, refuse_in_atomic, relay_scheduler_of
from ritornello.django.real_cluster import watch_tests
from ritornello.django.task_queues import keep_queues_defined
from ritornello.functions.needs import Need


class RitornelloConfig(AppConfig):
    name = "ritornello.django"
    label = "ritornello"
    verbose_name = "Ritornello"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        _add_hooks()
        checks.register(check, "ritornello")
        connection_created.connect(shared_connection.notice)
        autodiscover_modules(MODULE)
        for module in imports():
            import_module(module)
        keep_queues_defined()


@cache  # tests that change `INSTALLED_APPS` call `ready` again
def _add_hooks() -> None:
    app = project_app()
    app.add_hooks(Connections())
    watch_tests(app)
    watch_async_to_sync()
    app._parts.refuse_in_transaction = refuse_in_atomic
    if has_default_database():
        need = Need("Django's default database", ask_default_database, is_outage)
        app._parts.needs.append(need)
        app.add_hooks(need)
    for alias in aliases():
        app.add_hooks(relay_scheduler_of(alias))
    add_own_hooks(app)
