"""`manage.py ritornello`, in processes of its own."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.metadata import version

import pytest

import ritornello.sync
from ritornello.testing.ports import free_ports
from tests.sdk.apps import connections_of
from tests.sdk.cli.probes import wait_for as wait_for_probe
from tests.sdk.django.projects import MANAGE, environment, manage, sqlite
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

EXTRA = """
import logging

from ritornello.django import app

@app.aio.function
async def version():
    logging.getLogger("django").warning("from Django")
    return {}
"""

WITH_DATABASE = """
from asgiref.sync import sync_to_async
from django.db import connection

import ritornello
from ritornello.django import app

def query(name):
    with open("calls", "a") as calls:
        print(name, file=calls)
    connection.cursor().execute("SELECT 1")
    return name

@app.function(max_attempts=1)
def in_step():
    try:
        return app.step.options(max_attempts=1)(query, "step")
    except ritornello.errors.StepFailed:
        return "fallback"

@app.aio.function(max_attempts=1)
async def in_async_step():
    return await app.aio.step(sync_to_async(query), "async")

@app.function(max_attempts=1)
def in_body():
    return query("body")

@app.function(max_attempts=1)
def buggy():
    raise ValueError

@app.handler("letters", max_attempts=1)
def letters(session):
    [message] = session.receive()
    return ritornello.Finish(query(message.name), keep="1h")
"""

WITH_BATCHES = """
from django.db import connection

from ritornello import Finish
from ritornello.django import app

@app.handler("rows", batch=10)
def rows(sessions):
    return Finish(str(connection.cursor().execute("SELECT 1").fetchone()), keep="1h")

@app.handler("mail")
def mail(session):
    return Finish(str(session._core_held.consumer.prefetch is not None), keep="1h")
"""


@contextmanager
def worker(folder, *options, **settings):
    command = [*MANAGE, "ritornello", "run", *options, f"--pythonpath={folder}"]
    how = {"env": environment(**settings), "stderr": subprocess.PIPE, "text": True, "cwd": folder}
    with subprocess.Popen(command, **how) as process:  # noqa: S603 - our own project
        try:
            yield process
            process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()


def wait_for(process, text):
    lines = []
    for line in process.stderr:
        lines.append(line)
        if text in line:
            return "".join(lines)
    return pytest.fail("".join(lines))


@pytest.mark.usefixtures("shop")
def test_workers_in_several_processes_use_the_settings(tmp_path, ritornello_server):
    settings = {
        "DATABASES": {"default": sqlite(tmp_path / "shop.db")},
        "RITORNELLO": {"URL": ritornello_server.url},
    }
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def book(text): ...

    with worker(tmp_path, "--processes", "2", **settings), connections_of(app):
        assert book.start("rent").result(timeout=120) == 1
    checked = manage("ritornello", "--json", "check", "--no-color", "-v", "0", **settings)
    assert checked.returncode == 0, checked.stderr
    assert '"function":"book"' in checked.stdout


def test_a_worker_prefetches_and_runs_batches(tmp_path, ritornello_server, ritornello_sync_client):
    (tmp_path / "extra.py").write_text(WITH_BATCHES)
    settings = {
        "DATABASES": {"default": sqlite(tmp_path / "shop.db")},
        "RITORNELLO": {"URL": ritornello_server.url, "IMPORTS": ["extra"]},
    }
    client = ritornello_sync_client
    with worker(tmp_path, "--theme=rows,mail", "--prefetch", "50", **settings):
        ids = [client.new(theme, after=0).id for theme in ("rows", "mail")]
        assert [client.get(id, wait=50).data for id in ids] == [b"(1,)", b"True"]


def test_a_worker_that_reloads_outlives_a_bad_edit(tmp_path, ritornello_server):
    module = tmp_path / "extra.py"
    module.write_text(EXTRA.format(1))
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def version(): ...

    setting = {"URL": ritornello_server.url, "IMPORTS": ["extra"]}
    with (
        worker(tmp_path, "--reload", RITORNELLO=setting, DEBUG=True) as process,
        connections_of(app),
    ):
        assert version.start().result(timeout=120) == 1
        module.write_text(EXTRA.format("(("))
        assert wait_for(process, "waiting for a change").count("from Django") == 1
        module.write_text(EXTRA.format(222))
        assert version.start().result(timeout=120) == 222


@pytest.mark.parametrize("options", [(), ("--isolate",)])
def test_only_work_that_needs_the_database_waits_for_it(tmp_path, ritornello_server, options):
    (tmp_path / "extra.py").write_text(EXTRA.format(1) + WITH_DATABASE)
    settings = {
        "DATABASES": {"default": sqlite(tmp_path / "volume" / "shop.db")},
        "RITORNELLO": {"URL": ritornello_server.url, "IMPORTS": ["extra"]},
    }
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def version(): ...

    (port,) = free_ports(1)
    why = "waiting for Django's default database: OperationalError: unable to open database file"
    with connections_of(app) as client:
        with worker(tmp_path, *options, **settings) as stopped_while_it_waits:
            wait_for(stopped_while_it_waits, why)

        names = ("in_step", "in_async_step", "in_body", "buggy")
        *runs, buggy = (app.function(name=name)(lambda: None).start() for name in names)
        client.send(("letters", "a"), "handler", start=b"")
        letter = client.get(("letters", "a"))
        ids = [letter.id, *(run.id for run in runs)]
        with worker(tmp_path, *options, f"--health-bind=127.0.0.1:{port}", **settings):
            assert version.start().result(timeout=120) == 1
            with pytest.raises(ritornello.errors.RunParked):
                buggy.result(timeout=120)
            wait_for_probe(port, "/readyz", "503", why)

            # The second hand-back does not repeat what came before the query.
            until_sync(lambda: all(times_handed_back(client.get(id)) > 1 for id in ids))
            calls = (tmp_path / "calls").read_text().split()
            assert sorted(calls) == ["async", "body", "handler", "step"]

            (tmp_path / "volume").mkdir()
            assert [run.result(timeout=120) for run in runs] == ["step", "async", "body"]
            until_sync(lambda: client.get(letter.id).data == b"handler")
            wait_for_probe(port, "/readyz", "200")


def times_handed_back(view):
    assert {end.cause for end in view.history} <= {"shutdown"}
    return sum(end.times for end in view.history)


@pytest.mark.skipif(version("django").startswith("5."), reason="needs Django 6")
def test_a_task_that_cannot_connect_has_not_failed(tmp_path, ritornello_server):
    task = "from django.tasks import task\n@task\ndef count(): return query('task')\n"
    (tmp_path / "extra.py").write_text(WITH_DATABASE + task)
    settings = {
        "TASKS": {"default": {"BACKEND": "ritornello.django.tasks.Backend"}},
        "DATABASES": {"default": sqlite(tmp_path / "volume" / "shop.db")},
        "RITORNELLO": {"URL": ritornello_server.url},
    }
    code = (
        "import time; from extra import count; result = count.enqueue()\n"
        "while not result.is_finished: time.sleep(0.1); result.refresh()\n"
        "print(result.status, result.errors)"
    )
    words = ("shell", f"--pythonpath={tmp_path}", "-c", code)
    with ThreadPoolExecutor() as pool, worker(tmp_path, **settings) as process:
        caller = pool.submit(manage, *words, **settings)
        wait_for(process, "is handed back")
        (tmp_path / "volume").mkdir()
        assert "SUCCESSFUL []" in caller.result().stdout


def test_a_project_without_functions_is_told_where_they_belong():
    done = manage("ritornello", "run", INSTALLED_APPS=["ritornello.django"])
    assert done.returncode == 1
    assert "with @app.function in durable.py" in done.stderr


@pytest.mark.skipif(version("django").startswith("5."), reason="needs Django 6")
def test_a_worker_takes_only_its_queue(tmp_path, ritornello_cluster):
    backend = {"BACKEND": "ritornello.django.tasks.Backend", "QUEUES": ["default", "mail"]}
    settings = {
        "TASKS": {"default": backend},
        "RITORNELLO": {"URL": ritornello_cluster(1).urls[0]},
        "DATABASES": {"default": sqlite(tmp_path / "shop.db")},
    }
    code = (
        "import time; from tests.sdk.django.project.shop.tasks import echo\n"
        "report, mail = echo.enqueue(), echo.using(queue_name='mail').enqueue()\n"
        "while not echo.get_result(mail.id).is_finished: time.sleep(0.1)\n"
        "print(echo.get_result(report.id).status, echo.get_result(mail.id).status)"
    )
    assert manage("migrate", **settings).returncode == 0
    with worker(tmp_path, "--queue", "mail", "--isolate", **settings) as process:
        assert "runs tasks.mail, async_tasks.mail;" in wait_for(process, "cluster:")
        assert manage("shell", "-v0", "-c", code, **settings).stdout == "READY SUCCESSFUL\n"
        assert "--queue default" in wait_for(process, "no live worker")
    refused = manage("ritornello", "run", "--queue", "mails", **settings)
    assert "no queue 'mails'; its queues are default, mail" in refused.stderr
