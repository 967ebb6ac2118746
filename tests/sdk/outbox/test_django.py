import subprocess

import pytest

from tests.sdk.django.projects import MANAGE, environment, manage, sqlite
from tests.sdk.outbox.shops import RolledBack, with_django
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


@pytest.fixture
def shop(ritornello_server, tmp_path):
    databases = {one: sqlite(tmp_path / one) for one in ("default", "other")}
    with with_django(ritornello_server.url, databases) as found:
        yield found


def test_a_run_depends_on_the_database_with_the_open_transaction(shop):
    from django.core.exceptions import ImproperlyConfigured
    from django.db.transaction import atomic
    from django.test import override_settings

    from ritornello.django import Outbox, start_on_commit

    with pytest.raises(RolledBack), atomic("other"):
        start_on_commit(shop.pay, "rolled back")
        raise RolledBack
    with pytest.raises(RolledBack), atomic():
        with atomic("other"):
            with pytest.raises(RuntimeError, match="default and other have open transactions"):
                start_on_commit(shop.pay, "unclear")
            Outbox("other").start_on_commit(shop.pay, "other")
        raise RolledBack
    until_sync(shop.runs)
    start_on_commit(shop.pay, "without a transaction")
    with (
        override_settings(RITORNELLO={}),
        atomic("other"),
        pytest.raises(ImproperlyConfigured, match="add 'other' to the list"),
    ):
        start_on_commit(shop.pay, "no worker looks here")

    assert shop.settled() == ["other", "without a transaction"]
    assert len(shop.receipts()) == 2


def test_a_run_does_not_outlive_an_inner_transaction_without_an_outbox(shop):
    from django.core.handlers.base import BaseHandler
    from django.db import connections
    from django.db.transaction import atomic
    from django.test import override_settings

    def view():
        with atomic("other"), pytest.raises(RuntimeError, match=r"choose one, as in Outbox\("):
            shop.start(shop.pay, "unclear")
        shop.start(shop.pay, "with the request")

    for one in ("default", "other"):
        connections.settings[one]["ATOMIC_REQUESTS"] = True
    with override_settings(RITORNELLO={"OUTBOXES": ["default"]}):
        BaseHandler().make_view_atomic(view)()

    assert shop.settled() == ["with the request"]


def test_a_run_follows_an_inner_block_of_a_database_without_an_outbox(shop, caplog):
    from django.db.transaction import atomic, on_commit
    from django.test import override_settings

    with override_settings(RITORNELLO={"OUTBOXES": ["default"]}):
        with atomic():
            with pytest.raises(RolledBack), atomic("other"):
                shop.start(shop.pay, "rolled back")
                raise RolledBack
            with pytest.raises(ZeroDivisionError), atomic("other"):
                on_commit(lambda: 1 / 0, using="other")
                shop.start(shop.pay, "committed")
                with pytest.raises(RolledBack), atomic("other"):
                    shop.start(shop.pay, "savepoint")
                    raise RolledBack
        assert not caplog.text
        with atomic("other"), atomic():
            shop.start(shop.pay, "outer")

    assert shop.settled() == ["committed", "outer"]
    assert "starts even if the outer one of 'other' rolls back" in caplog.text


@pytest.mark.usefixtures("shop")
def test_the_migration_fits_the_model():
    from django.core.management import call_command

    call_command("makemigrations", "ritornello", check=True, dry_run=True, verbosity=0)


DIES = """
import os
from django.db import transaction
from ritornello.django import start_on_commit
from tests.sdk.django.project.shop.durable import book

with transaction.atomic():
    start_on_commit(book.options(key="committed"), "a")
with transaction.atomic():
    start_on_commit(book.options(key="open"), "b")
    os.kill(os.getpid(), 9)
"""


def test_a_worker_starts_what_a_killed_process_has_left(shop, ritornello_server, tmp_path):
    settings = {
        "DATABASES": {"default": sqlite(tmp_path / "default")},
        "RITORNELLO": {"URL": ritornello_server.url},
    }
    with ritornello_server.faults.refuse():
        assert manage("shell", "-c", DIES, **settings).returncode == -9
    assert shop.rows() == ["book"]

    with subprocess.Popen([*MANAGE, "ritornello", "run"], env=environment(**settings)) as worker:  # noqa: S603
        try:
            until_sync(lambda: not shop.rows())
            run = shop.client.get(("book", "committed"), wait=50)
        finally:
            worker.terminate()

    assert (run.phase, worker.returncode) == ("done", 0)
    assert [one.key for one in shop.client.list("book")] == ["committed"]
