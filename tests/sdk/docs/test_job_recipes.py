"""What the recipes for everyday jobs say beyond the output of their examples."""

import re
from pathlib import Path

import pytest

import ritornello.sync
from ritornello.testing import LocalServer
from tests.sdk.docs.pages import PAGES, Block, run_shell

pytestmark = pytest.mark.live

DJANGO_PROGRAM = """
import threading
from contextlib import suppress

import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "users.db"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "ritornello.django"],
    RITORNELLO={"URL": "SERVER"},
)
django.setup()
call_command("migrate", verbosity=0)

from django.contrib.auth.models import User
from ritornello.django import app, start_on_commit


welcomed = threading.Event()


@app.handler("welcome")
def welcome(session, user_id: int):
    print("welcome,", User.objects.get(pk=user_id).username)
    welcomed.set()


def show(when):
    print(when, len([*app.client().list("welcome")]))


app.client().set_policy("welcome", max_attempts=1)
with suppress(ValueError), transaction.atomic():
    user = User.objects.create(pk=1, username="Bob")
    RECIPE
    raise ValueError
show("after a rollback")

with transaction.atomic():
    user = User.objects.create(pk=2, username="Ada")
    RECIPE
    show("before the commit")

with app.working():
    welcomed.wait(30)
show("at the end")
"""
DJANGO_OUTPUT = """
after a rollback 0
before the commit 0
welcome, Ada
at the end 0
"""


def test_django_creates_the_session_only_after_a_commit(
    ritornello_server: LocalServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    page = (PAGES / "how-to.md").read_text(encoding="utf-8")
    (recipe,) = re.findall(r"`(start_on_commit\(.*?)`", page)
    blocks = [
        Block(__name__, 0, "python", DJANGO_PROGRAM),
        Block(__name__, 0, "text", DJANGO_OUTPUT),
    ]
    run_shell(blocks, {"RECIPE": recipe, "SERVER": ritornello_server.url})


def test_the_history_has_a_job_that_was_removed(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.handler("invoices", history="summary")
    def send_invoice(_session: ritornello.sync.Session, _number: int) -> ritornello.Verdict:
        return ritornello.Remove()

    with ritornello_server.run(app) as running:
        send_invoice.new(7, key="invoice-7")
        running.advance(0)
        assert list(app.client().list("invoices")) == []
        command = f"ritornello --url {ritornello_server.url} runs list invoices --ended"
        text = f"$ until {command} | grep invoice-7; do sleep 0.1; done\n…invoice-7…returned…"
        run_shell([Block(__name__, 0, "console", text)], {}, timeout_s=60)
