"""The project's app for `ritornello run ritornello.django.worker`. Importing this starts Django."""

import django
from django.apps import apps
from django.core.management import call_command
from django.db import connections

from ritornello.django.conf import project_app

if not apps.ready:
    django.setup()
    call_command("check")  # also imports the URLs, and so the functions that views use
connections.close_all()  # runs have threads and connections of their own

app = project_app()
