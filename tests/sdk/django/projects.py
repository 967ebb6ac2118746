"""The project in `project/`: in this process, or in a process of its own."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import ritornello.sync

ROOT = Path(__file__).parents[3]
MANAGE = (sys.executable, "-m", "tests.sdk.django.project.manage")


def sqlite(path):
    """An entry of `DATABASES`."""
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path)}


@contextmanager
def in_this_process(**databases):
    """The project with these databases, migrated. Django is imported only now, which takes time."""
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connections

    from tests.sdk.django.project import settings as module

    if not settings.configured:
        # A module of settings would change the time zone of the process.
        given = {name: value for name, value in vars(module).items() if name.isupper()}
        settings.configure(**given, LOGGING_CONFIG=None)
        django.setup()
    from tests.sdk.django.project.shop import durable, models

    before = dict(connections.settings)
    connections.settings.update(connections.configure_settings({**before, **databases}))
    _forget(connections)
    try:
        for alias in databases:
            call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
        yield SimpleNamespace(app=durable.app, durable=durable, Entry=models.Entry)
    finally:
        _forget(connections)
        connections.settings.update(before)


def _forget(connections):
    for one in connections.all(initialized_only=True):
        one.close()
        if getattr(one, "pool", None):
            one.close_pool()
        del connections[one.alias]


def environment(**settings):
    """The environment of a process of the project, with more settings."""
    path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    return {**os.environ, "PYTHONPATH": path, "SHOP_SETTINGS": json.dumps(settings)}


def manage(*arguments, **settings):
    """Run a management command to its end."""
    return subprocess.run(  # noqa: S603 - our own project
        [*MANAGE, *arguments],
        env=environment(**settings),
        capture_output=True,
        text=True,
        check=False,
        timeout=280,  # the migrations of Wagtail take minutes on a busy machine
    )


def postgresql(server, name, **more):
    """An entry of `DATABASES`, for the fixture `postgres`."""
    place = {"HOST": server.host, "PORT": server.port, "USER": server.user, "NAME": name}
    return {"ENGINE": "django.db.backends.postgresql", **place, **more}


def new_app():
    """An app that handles connections like the project's, for the functions of one test."""
    from ritornello.django.connections import Connections

    return ritornello.sync.App(hooks=[Connections()])
