"""A real Wagtail, whose tasks are those of the backport `django_tasks`."""

import os
import signal
import subprocess
from contextlib import contextmanager

import pytest

import ritornello.sync
from tests.sdk.apps import connections_of
from tests.sdk.django.projects import MANAGE, environment, manage, postgresql
from tests.suite.needs import WAGTAIL
from tests.support.waiting import until_sync

pytestmark = pytest.mark.needs("postgres", "wagtail")

PAGES = 30
APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.postgres"]
APPS += ["taggit", "wagtail", "wagtail.search", "ritornello.django"]
INDEX = "modelsearch.tasks.insert_or_update_object_task"
ADD = f"""
from django_tasks.signals import task_enqueued
from wagtail.models import Page
task_enqueued.connect(lambda task_result, **_: print(task_result.id), weak=False)
root = Page.get_first_root_node()
for number in range({PAGES}):
    root.add_child(instance=Page(title=f"Teapot {{number}}", slug=f"teapot-{{number}}"))
"""
SEARCH = """
from django_tasks import default_task_backend
from wagtail.models import Page
print(Page.objects.search("teapot").count(), default_task_backend.get_result({!r}).status)
"""


def test_pages_are_indexed_through_a_killed_worker_and_a_restart_of_the_database(
    ritornello_cluster, postgres, postgres_database, tmp_path, monkeypatch
):
    import psycopg

    monkeypatch.setenv("PYTHONPATH", str(WAGTAIL), prepend=os.pathsep)
    url, log = ritornello_cluster(1).urls[0], tmp_path / "worker.log"
    options = {"repeat_ms": 200, "repeat_cap_ms": "1s", "max_attempts": 100}
    settings = {
        "INSTALLED_APPS": APPS,
        "STATIC_URL": "/static/",
        "DATABASES": {"default": postgresql(postgres, postgres_database)},
        "RITORNELLO": {"URL": url},
        "TASKS": {"default": {"BACKEND": "ritornello.django.tasks.Backend", "OPTIONS": options}},
    }

    def command(*arguments):
        found = manage(*arguments, "-v0", **settings)
        assert found.returncode == 0, found.stderr
        return found.stdout.strip()

    @contextmanager
    def worker():
        how = {"env": environment(**settings), "start_new_session": True}
        with (
            log.open("w") as file,
            subprocess.Popen([*MANAGE, "ritornello", "run"], stderr=file, **how) as process,  # noqa: S603
        ):
            try:
                yield
            finally:
                os.killpg(process.pid, signal.SIGKILL)

    def waiting():
        """The processes of PostgreSQL that wait for the lock."""
        return {*holder.execute("SELECT pid FROM pg_locks WHERE NOT granted")}

    def failing():
        return app.count_runs(group=INDEX, cause="OperationalError").total

    command("migrate")
    last = command("shell", "-c", ADD).split()[-1]
    app = ritornello.sync.App(url)
    holder = psycopg.connect(postgres.url(postgres_database))
    try:
        # With the lock, tasks are half done when their worker or their database goes away.
        holder.execute("LOCK wagtailsearch_indexentry")
        with worker():
            until_sync(waiting)
        before = waiting()
        with worker():
            until_sync(lambda: waiting() - before)
            postgres.kill()
            until_sync(lambda: failing() >= PAGES // 2)
            postgres.start()
            until_sync(lambda: not app.count_runs().total)
    finally:
        holder.close()
        connections_of(app).close()
    assert command("shell", "-c", SEARCH.format(last)) == f"{PAGES} SUCCESSFUL"
    assert "times; the first has a traceback" in log.read_text()
    assert "outside of a step" not in log.read_text()
