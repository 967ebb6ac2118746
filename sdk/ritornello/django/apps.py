"""What happens when Django starts."""

from importlib import import_module

from django.apps import AppConfig
from django.utils.module_loading import autodiscover_modules

from ritornello.django.conf import project_app, setting


class RitornelloConfig(AppConfig):
    name = "ritornello.django"
    label = "ritornello"
    verbose_name = "Ritornello"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        project_app()
        autodiscover_modules("durable")
        for module in setting().get("IMPORTS", ()):
            import_module(module)
