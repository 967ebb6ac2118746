"""A worker bears a limited number of hung threads. Each further one blocks a place."""

import subprocess
import threading
import time
from importlib.metadata import version

import pytest

import ritornello
import ritornello.sync
from ritornello.workers.hung_threads import HungThreads
from tests.sdk.django.projects import MANAGE, environment, in_this_process, manage, postgresql
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

LONG_S = 60


class Provider:
    """Each call hangs until the test answers it."""

    def __init__(self):
        self.calls = []
        self.is_down = True

    def call(self):
        answer = threading.Event()
        self.calls.append(answer)
        answer.wait(LONG_S * self.is_down)

    def recover(self):
        self.is_down = False
        for one in self.calls:
            one.set()


def with_def(app, call):
    return app.function(timeout=0.3, repeat_ms="1h", name="ask")(lambda: app.step(call))


def beside_async_def(app, call):
    @app.aio.function
    async def other():
        pass

    return with_def(app, call)


def with_a_step_in_a_thread(app, call):
    @app.aio.function(timeout=0.3, repeat_ms="1h")
    async def ask():
        await app.aio.step(call)

    return ask.sync


def with_sync_to_async(app, call, step_s=None):
    from asgiref.sync import sync_to_async

    from ritornello.django.connections import Connections

    app.add_hooks(Connections())

    async def query():
        await sync_to_async(call)()

    @app.aio.function(timeout=None if step_s else 0.3, repeat_ms="1h")
    async def ask():
        await (app.aio.step.options(timeout=step_s)(query) if step_s else query())

    return ask.sync


def with_the_timeout_of_a_step(app, call):
    return with_sync_to_async(app, call, 0.3)


@pytest.mark.parametrize(
    "define",
    [
        with_def,
        with_a_step_in_a_thread,
        with_sync_to_async,
        beside_async_def,
        with_the_timeout_of_a_step,
    ],
)
def test_hung_threads_are_bounded_and_the_worker_recovers(
    ritornello_server, define, caplog, request, monkeypatch
):
    monkeypatch.setattr(HungThreads, "will_restart", True)  # the low limit of `ritornello run`
    if define in {with_sync_to_async, with_the_timeout_of_a_step}:
        request.getfixturevalue("shop")
    app = ritornello.sync.App(ritornello_server.url, options=ritornello.Options(close_s=0.2))
    provider = Provider()
    ask = define(app, provider.call)
    ask.start_many([()] * 20)
    last = app.function(name="last")(lambda: None)
    with app.working(concurrency=2):
        try:
            until_sync(lambda: "block 2 of this worker's 2 slots" in caplog.text)
            until_sync(lambda: len(provider.calls) >= 4)
            time.sleep(0.5)
            assert len(provider.calls) == 4

            provider.calls[0].set()  # a thread that was replaced makes room too
            until_sync(lambda: len(provider.calls) >= 5)
            time.sleep(0.5)
            assert len(provider.calls) == 5
        finally:
            provider.recover()
        last.start().result(LONG_S)


@pytest.mark.parametrize("define", [with_def, with_a_step_in_a_thread])
def test_a_worker_that_cannot_restart_goes_on_beside_hung_threads(ritornello_server, define):
    app = ritornello.sync.App(ritornello_server.url, options=ritornello.Options(close_s=0.2))
    provider = Provider()
    define(app, provider.call).start_many([()] * 5)
    healthy = app.function(name="healthy")(lambda: None)
    with app.working(concurrency=2):
        try:
            until_sync(lambda: len(provider.calls) == 5)
            healthy.start().result(LONG_S / 2)
        finally:
            provider.recover()


def test_a_worker_that_cannot_restart_stops_at_its_limit(ritornello_server, monkeypatch):
    monkeypatch.setattr("ritornello.workers.hung_threads._HUNG_MAX", 3)
    app = ritornello.sync.App(ritornello_server.url, options=ritornello.Options(close_s=0.2))
    provider = Provider()
    with_def(app, provider.call).start_many([()] * 5)
    try:
        with pytest.raises(ritornello.TooManyFailures, match="3 handlers hang"):
            app.worker(concurrency=1).run()
    finally:
        provider.recover()


@pytest.mark.parametrize("style", ["def", "async"])
def test_a_run_that_is_cancelled_while_it_hangs_frees_its_place(ritornello_server, style):
    app = ritornello.sync.App(ritornello_server.url, options=ritornello.Options(close_s=0.2))
    provider = Provider()

    async def on_loop():
        await app.aio.step(provider.call)

    owner, call = (app, lambda: app.step(provider.call)) if style == "def" else (app.aio, on_loop)
    ask = owner.function(timeout=1, repeat_ms="1h", name="ask")(call).sync
    last = app.function(name="last")(lambda: None)
    with app.working(concurrency=1):
        try:
            run = ask.start()
            until_sync(lambda: provider.calls)
            run.cancel(force=True)
            last.start().result(LONG_S / 2)
        finally:
            provider.recover()


@pytest.mark.needs("postgres")
@pytest.mark.skipif(version("django").startswith("5."), reason="needs Django 6")
@pytest.mark.parametrize("task", ["ask_provider", "ask_provider_async"])
def test_tasks_that_hang_keep_two_connections_for_each_place(
    ritornello_cluster, postgres, postgres_database, tmp_path, task
):
    database = postgresql(postgres, postgres_database)
    settings = {
        "TASKS": {"default": {"BACKEND": "ritornello.django.tasks.Backend"}},
        "RITORNELLO": {"URL": ritornello_cluster(1).urls[0], "OUTBOXES": []},
        "DATABASES": {"default": database},
    }
    code = f"from tests.sdk.django.project.shop.hanging import {task} as task\n"
    log, counts = tmp_path / "log", []

    def has_logged(text, times=1):
        from django.db import connection

        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
                "AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
            )
            counts.append(cursor.fetchone()[0])
        time.sleep(0.1)
        return log.read_text().count(text) >= times

    with in_this_process(default=database), log.open("w") as errors:
        found = manage("shell", "-c", code + "for _ in range(70): task.enqueue()", **settings)
        assert found.returncode == 0, found.stderr
        command = [*MANAGE, "ritornello", "run", "--concurrency", "4"]
        with subprocess.Popen(command, env=environment(**settings), stderr=errors) as worker:  # noqa: S603
            try:
                until_sync(lambda: has_logged("block 4 of"))
                until_sync(lambda: has_logged("this worker restarts"))
                until_sync(lambda: has_logged("block 4 of", times=2))
            finally:
                worker.kill()
    assert max(counts) == 8
