"""Tasks that read a row, and then call a provider that hangs."""

import time

from asgiref.sync import sync_to_async
from django.tasks import task

from ritornello.cli.processes import serving
from tests.sdk.django.project.shop.models import Entry

serving.BLOCKED_S = 7  # longer than `close_s`, so that all places are blocked by then


def ask():
    Entry.objects.first()
    time.sleep(300)


@task(timeout=1)
def ask_provider():
    ask()


@task(timeout=1)
async def ask_provider_async():
    await sync_to_async(ask)()
