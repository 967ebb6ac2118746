"""The backend for `django.tasks`."""

import os
import signal
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib import import_module
from importlib.metadata import version
from types import SimpleNamespace
from urllib.request import urlopen

import pytest

from ritornello import App
from ritornello.errors import RunParked
from tests.sdk.cli.commands import Shell
from tests.sdk.django.projects import MANAGE, environment, in_this_process, manage, sqlite
from tests.support.markers import marker, places_in

BACKEND = "ritornello.django.tasks.Backend"

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(version("django").startswith("5."), reason="needs Django 6"),
]


def backend(**more):
    return {"default": {"BACKEND": BACKEND, "QUEUES": ["default", "bulk mail"], **more}}


def overridden(**settings):
    from django.test import override_settings

    return override_settings(**settings)


def with_options(**options):
    """Give the default backend these `OPTIONS` during a `with` block."""
    return overridden(TASKS=backend(OPTIONS=options))


@pytest.fixture
def tasks(shop):
    """The module with the tasks, and our backend in `TASKS`."""
    definitions = shop.app._parts.by_theme  # other tests share the app
    before = dict(definitions)
    with overridden(TASKS=backend()):
        from tests.sdk.django.project.shop import tasks

        tasks.done.clear()
        tasks.broken.clear()
        yield tasks
    definitions.clear()
    definitions.update(before)


@pytest.fixture
def worker(shop, tasks, ritornello_server):  # noqa: ARG001
    with ritornello_server.run(shop.app) as running:
        yield running


@pytest.fixture
def signals(tasks):  # noqa: ARG001
    from django.tasks import signals

    got = []

    def receive(signal, task_result, **_):
        name = next(name for name, one in vars(signals).items() if one is signal)
        got.append((name, task_result.status))

    every = signals.task_enqueued, signals.task_started, signals.task_finished
    for one in every:
        one.connect(receive)
    yield got
    for one in every:
        one.disconnect(receive)


def after(worker, result, time=0):
    worker.advance(time)
    result.refresh()
    return result


def unpark(server, theme="tasks.default"):
    with server.sync_client() as client:
        (parked,) = client.list(theme, phase="parked")
        client.unpark(parked.id)


def soon(server, **time):
    now = datetime.fromtimestamp(server._clock_driver.server.now_ms / 1000, UTC)
    return now + timedelta(**time)


@pytest.mark.parametrize("name", ["write", "write_async"])
def test_a_task_runs_at_its_time(name, shop, tasks, worker, signals, ritornello_server):
    at = soon(ritornello_server, hours=1)
    task = getattr(tasks, name).using(queue_name="bulk mail", priority=-7, run_after=at)
    result = task.enqueue("rent")
    assert len(result.id) < 64
    assert after(worker, result, "59m").status == "READY"
    assert (result.attempts, result.started_at) == (0, None)

    assert after(worker, result, "2m").status == "SUCCESSFUL"
    assert shop.Entry.objects.get(pk=result.return_value).text == "rent"
    assert result.enqueued_at < at <= result.started_at == result.last_attempted_at
    assert result.started_at <= result.finished_at
    assert (result.attempts, result.errors, result.args) == (1, [], ["rent"])
    assert task.get_result(result.id) == result
    assert signals == [
        ("task_enqueued", "READY"),
        ("task_started", "RUNNING"),
        ("task_finished", "SUCCESSFUL"),
    ]


async def test_async_code_enqueues_and_reads(shop, tasks, ritornello_server):
    async with ritornello_server.run(shop.app.aio) as worker:
        result = await tasks.echo.aenqueue((1, b"x"), key={1: None}, task=2**70)
        await worker.advance(0)
        found = await tasks.echo.aget_result(result.id)
    assert found.return_value == [[[1, "x"]], {"key": {"1": None}, "task": 2**70}]


def test_a_task_runs_only_if_its_transaction_commits(tasks, worker, ritornello_server):
    from django.db import transaction
    from django.tasks.exceptions import TaskResultDoesNotExist

    with transaction.atomic():
        kept = tasks.record.using(run_after=soon(ritornello_server, hours=1)).enqueue("kept")
        with transaction.atomic():
            dropped = tasks.record.enqueue("dropped")
            transaction.set_rollback(True)
        assert tasks.record.get_result(kept.id) == kept
    assert after(worker, kept, "59m").status == "READY"
    assert after(worker, kept, "2m").status == "SUCCESSFUL"
    assert tasks.done == ["kept"]
    with pytest.raises(TaskResultDoesNotExist):
        dropped.refresh()


@pytest.mark.parametrize("name", ["chain", "chain_async"])
def test_an_erasure_takes_the_tasks_that_a_task_has_enqueued(shop, tasks, worker, name):
    first, other = getattr(tasks, name).enqueue(), tasks.record.enqueue("other")
    worker.advance("1d")
    assert "next" in tasks.done
    assert shop.app.change_runs("erase", key=first.id).count == 1
    assert [one.key for one in shop.app.runs(ended=True)] == [other.id]


def test_tasks_can_be_sealed(shop, tasks, ritornello_server, monkeypatch):
    from django.db import transaction

    monkeypatch.setattr(shop.app._parts, "secrets", App(secrets="ab" * 32)._parts.secrets)
    with with_options(sealed=True), ritornello_server.run(shop.app) as worker:
        with transaction.atomic():
            result = tasks.echo.using(run_after=soon(ritornello_server, hours=1)).enqueue("card-41")
            assert tasks.echo.get_result(result.id).args == ["card-41"]
        for later, status in (("1m", "READY"), ("1h", "SUCCESSFUL")):
            assert after(worker, result, later).status == status
            with ritornello_server.sync_client() as client:
                (run,) = (one for one in client.list() if one.key == result.id)
                assert b"card-41" not in client.get(run.id).data
        assert result.return_value == [["card-41"], {}]


def test_a_sealed_task_does_not_begin_on_a_worker_without_the_seal(
    shop, tasks, ritornello_server, monkeypatch
):
    monkeypatch.setattr(shop.app._parts, "secrets", App(secrets="ab" * 32)._parts.secrets)
    with ritornello_server.run(shop.app) as worker:
        with monkeypatch.context() as website:  # it is deployed first
            for one in shop.app._definitions:
                website.setattr(one, "is_sealed", True)
            result = tasks.chain.using(run_after=soon(ritornello_server, hours=1)).enqueue()
        tasks.record.enqueue("plain")
        assert after(worker, result, "61m").status == "READY"
        assert tasks.done == ["plain"]


@pytest.mark.parametrize(
    ("key", "value", "name"), [("SEALED", True, "is_sealed"), ("ERRORS", "message", "errors")]
)
def test_a_setting_applies_to_functions_and_tasks(key, value, name):
    shown = f"print({{one.{name} for one in app._definitions}}, 'tasks.default' in str(names))"
    code = (
        "from django.tasks import default_task_backend as backend; backend._define();"
        "from ritornello.django import app; names = [one.name for one in app._definitions];"
    )
    done = manage("shell", "-v0", "-c", code + shown, RITORNELLO={key: value}, TASKS=backend())
    assert done.stdout == f"{{{value!r}}} True\n", done.stderr


def test_a_task_says_if_it_cannot_follow_a_transaction(tasks, worker, tmp_path, caplog):
    from django.db import transaction

    with in_this_process(other=sqlite(tmp_path / "other.db")), transaction.atomic():
        with transaction.atomic("other"):
            transaction.on_commit(partial(tasks.record.enqueue, "waits"), using="other")
        assert not caplog.text
        with transaction.atomic("other"):
            for one in "ab":
                tasks.record.enqueue(one)
    worker.advance(0)
    assert sorted(tasks.done) == ["a", "b", "waits"]
    assert caplog.text.count("runs even if that of 'other' rolls back") == 1


def test_large_arguments_and_results(shop, tasks, ritornello_server, tmp_path):
    from ritornello.functions.backend.stores import store_at

    text = "x" * 1_100_000
    shop.app._parts.store = store_at(tmp_path)  # the shared app has no store
    try:
        with ritornello_server.run(shop.app) as worker:
            result = tasks.record.using(run_after=soon(ritornello_server, seconds=1)).enqueue(text)
            assert tasks.record.get_result(result.id) == result
            assert after(worker, result, "1m").return_value == text
    finally:
        shop.app._parts.store = None


def test_higher_priorities_go_first_among_all_tasks_of_a_queue(
    shop, tasks, worker, ritornello_server
):
    with ritornello_server.sync_client() as client:
        client.set_policy("tasks.default", max_active=1)
        client.pause_theme("tasks.default")
        tasks.record.using(priority=-100).enqueue("last")
        tasks.record.enqueue("third")
        tasks.write.enqueue("second")
        tasks.record.using(priority=100).enqueue("first")
        client.resume_theme("tasks.default")
    worker.advance(0)
    assert tasks.done == ["first", "second", "third", "last"]
    assert shop.Entry.objects.count() == 1


@pytest.mark.parametrize(("name", "theme"), [("write", "tasks"), ("write_async", "async_tasks")])
def test_an_exception_fails_a_task_until_it_is_unparked(
    name, theme, tasks, worker, signals, ritornello_server, caplog
):
    tasks.broken.add("tea")
    result = after(worker, getattr(tasks, name).enqueue("tea"), "1d")
    assert (result.status, result.attempts, tasks.done) == ("FAILED", 1, ["tea"])
    (error,) = result.errors
    assert error.exception_class is tasks.OutOfStock
    assert "in note\nOutOfStock\n" in error.traceback
    assert result.finished_at is not None
    assert ("task_finished", "FAILED") in signals
    (logged,) = [one for one in caplog.records if one.name == "django.tasks" and one.exc_info]
    assert logged.exc_info[0] is tasks.OutOfStock

    tasks.broken.clear()
    unpark(ritornello_server, f"{theme}.default")
    after(worker, result)
    assert (result.status, result.attempts, result.errors) == ("SUCCESSFUL", 2, [error])
    assert result.started_at < result.last_attempted_at


@pytest.mark.parametrize(("how", "kind"), [("exit", SystemExit), ("a set", TypeError)])
def test_other_faults_fail_a_task_too(how, kind, tasks, worker):
    result = after(worker, tasks.misbehave.enqueue(how), "1d")
    assert (result.status, tasks.done) == ("FAILED", [how])
    assert [one.exception_class for one in result.errors] == [kind]


def test_a_receiver_that_fails_does_not_repeat_a_task(tasks, worker):
    from django.tasks.signals import task_finished

    def fail(**_):
        raise RuntimeError

    task_finished.connect(fail)
    try:
        assert after(worker, tasks.record.enqueue("tea"), "1h").status == "SUCCESSFUL"
    finally:
        task_finished.disconnect(fail)
    assert tasks.done == ["tea"]


@pytest.mark.parametrize("name", ["with_steps", "with_async_steps"])
def test_a_task_uses_steps(name, tasks, worker, signals):
    worker.kill()
    result = getattr(tasks, name).enqueue()
    assert after(worker, result, "1m").status == "RUNNING"
    assert after(worker, result, "1h").return_value == ["first", "second", 1, result.id]
    assert tasks.done == ["first", "second"]
    assert len(signals) == 3


def test_an_unparked_task_continues_with_the_step_that_failed(tasks, worker, ritornello_server):
    tasks.broken.add("second")
    result = after(worker, tasks.with_steps.enqueue(), "1d")
    assert [one.exception_class for one in result.errors] == [tasks.OutOfStock]
    tasks.broken.clear()
    unpark(ritornello_server)
    assert after(worker, result).status == "SUCCESSFUL"
    assert tasks.done == ["first", "second", "second"]


@pytest.mark.parametrize("errors", [None, "message"])
def test_a_message_is_stored_only_on_request(errors, shop, tasks, ritornello_server):
    tasks.broken.add(secret := marker())
    with with_options(errors=errors), ritornello_server.run(shop.app) as worker:
        # The task's arguments are stored, so they must not have the marker.
        result = after(worker, tasks.fail_with_broken.enqueue(), "1d")
        id = shop.app.client().get(("tasks.default", result.id)).id
        answers = {}
        for path in (f"runs/{id}", f"sessions/{id}", f"sessions/{id}/values"):
            with urlopen(f"{ritornello_server.url}/v1/{path}") as response:  # noqa: S310
                answers[path] = response.read()
    assert (secret in result.errors[0].traceback) == bool(errors)
    assert places_in(answers, secret) == (sorted(answers) if errors else [])


def test_a_task_that_goes_on_after_a_failed_step_fails(tasks, worker):
    tasks.broken.add("first")
    result = after(worker, tasks.go_on_after_a_step.enqueue(), "1d")
    assert (result.status, tasks.done) == ("FAILED", ["first"])
    (error,) = result.errors
    assert error.exception_class is RunParked
    assert "OutOfStock" in error.traceback


def test_a_task_can_continue_later(tasks, worker):
    result = after(worker, tasks.later.enqueue(), "6m")
    assert (result.status, result.errors, tasks.done) == ("SUCCESSFUL", [], ["try", "try"])
    assert result.attempts == 1


def test_a_sleep_of_asyncio_does_not_repeat_a_task(tasks, worker):
    # In a test, other functions leave their worker for a sleep of over a second.
    assert after(worker, tasks.write_async.enqueue("tea", 1.5), "1m").status == "SUCCESSFUL"
    assert tasks.done == ["tea"]


@pytest.mark.parametrize(("name", "theme"), [("chain", "tasks"), ("chain_async", "async_tasks")])
def test_a_task_that_runs_again_does_not_enqueue_again(
    name, theme, tasks, worker, ritornello_server, shown
):
    tasks.broken.add("chain")
    result = after(worker, getattr(tasks, name).enqueue())
    tasks.broken.clear()
    unpark(ritornello_server, f"{theme}.default")
    ids = after(worker, result).return_value
    assert [tasks.record.get_result(one).return_value for one in ids] == ["next", "next"]
    assert sorted(tasks.done) == ["chain", "chain", "next", "next"]
    assert not shown


def test_in_a_durable_function_enqueue_is_a_step(shop, tasks, ritornello_server):
    @shop.app.function
    def remind():
        id = tasks.record.enqueue("tea").id
        shop.app.sleep("2d")  # longer than the task's key is kept
        return id, tasks.record.enqueue("cake").id

    with ritornello_server.run(shop.app) as worker:
        _, last = remind.start().result()
        worker.advance(0)
        assert tasks.record.get_result(last).return_value == "cake"
    assert tasks.done == ["tea", "cake"]


def test_a_worker_with_other_code_leaves_a_task_to_later_workers(
    shop, tasks, ritornello_server, monkeypatch, caplog
):
    task = tasks.record.using(run_after=soon(ritornello_server, minutes=1))
    with with_options(max_attempts=1), ritornello_server.run(shop.app) as worker:
        result = task.enqueue("tea")
        with monkeypatch.context() as old:
            old.delattr(tasks, "record")
            worker.advance("3m")
        with monkeypatch.context() as old:
            old.setattr(task.func, "__code__", (lambda: None).__code__)
            worker.advance("5m")
        assert after(worker, result).status == "READY"
        assert after(worker, result, "2m").return_value == "tea"
    assert (result.attempts, result.errors) == (1, [])
    assert caplog.text.count("no live worker has code that fits") == 2  # once for each reason


@pytest.mark.parametrize("code", ["", "raise SystemExit(3)"])
def test_a_task_that_fits_no_worker_fails_after_ten_minutes(
    code, shop, mails, ritornello_server, monkeypatch
):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    source = "from django.tasks import task\n%s\n@task\ndef send(%s): ..."
    mails(source % ("", ""))
    task = import_module("mails").send
    with with_options(max_attempts=1), ritornello_server.run(shop.app) as worker:
        result = task.using(run_after=soon(ritornello_server, minutes=1)).enqueue()
        del sys.modules["mails"]
        mails(source % (code, "to"))
        with ritornello_server.sync_client() as client:
            worker.advance("10m")
            assert client.get(("tasks.default", result.id)).phase == "stored"
            worker.advance("4m")
            waits, end = client.get(("tasks.default", result.id)).history[-2:]
    assert (waits.cause, end.cause) == ("shutdown", "parked")
    assert waits.times < 25
    assert ("RuntimeError" if code else "missing a required argument") in end.reason


def test_a_hand_back_after_a_sleep_is_no_attempt(tasks, worker, monkeypatch):
    result = after(worker, tasks.with_steps.enqueue())
    with monkeypatch.context() as old:
        old.delattr(tasks, "with_steps")
        worker.advance("61m")
    assert after(worker, result).status == "RUNNING"
    assert after(worker, result, "1m").return_value == ["first", "second", 1, result.id]


def test_only_modules_with_the_task_are_imported(tasks, tmp_path, monkeypatch):  # noqa: ARG001
    from django.tasks.exceptions import InvalidTask

    from ritornello.django.tasks.lookup import find_task

    package = tmp_path / "not_installed" / "deep"
    package.mkdir(parents=True)
    (package / "mails.py").write_text(
        "from django.tasks import task\n@task(priority=1)\ndef hello(): ...\ndef plain(): ..."
    )
    monkeypatch.syspath_prepend(tmp_path)
    for path in ("not_installed.deep.mails.plain", "this.s", "os.system", "", "x", "a/b.c", ".a.b"):
        with pytest.raises(InvalidTask, match="has no task"):
            find_task(path)
    assert not {"not_installed", "this"} & sys.modules.keys()
    try:
        assert find_task("not_installed.deep.mails.hello").priority == 1
    finally:
        for one in [one for one in sys.modules if one.startswith("not_installed")]:
            del sys.modules[one]


def test_calls_that_cannot_work_are_refused(tasks, worker, signals):  # noqa: ARG001
    from django.tasks import task
    from django.tasks.exceptions import InvalidTask

    with pytest.raises(TypeError, match="record: missing a required argument"):
        tasks.record.enqueue()
    with pytest.raises(TypeError, match="Unsupported type"):
        tasks.record.enqueue(SimpleNamespace())
    with pytest.raises(ValueError, match="Out of range float"):
        tasks.record.enqueue(float("nan"))
    with pytest.raises(InvalidTask, match="workers cannot find the task"):
        task(tasks.note).enqueue("tea")
    assert signals == []


def test_results_that_do_not_exist(tasks, worker):
    from django.tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch

    result = after(worker, tasks.record.enqueue("tea"))
    with pytest.raises(TaskResultMismatch):
        tasks.echo.get_result(result.id)
    worker.advance("25h")
    for id in (result.id, "", "1", 1, None, "record-" + "0" * 32):
        with pytest.raises(TaskResultDoesNotExist):
            tasks.record.get_result(id)


def test_options_and_backends_without_a_list_of_queues(shop, tasks, ritornello_server):
    from django.core.exceptions import ImproperlyConfigured

    other = {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": {"keep": "7d"}}
    with overridden(TASKS={**backend(), "other": other}):
        with ritornello_server.run(shop.app) as worker:
            result = tasks.record.using(backend="other", queue_name="any").enqueue("tea")
            assert after(worker, result, "6d").return_value == "tea"
        for options, told in [({"KEEP": 1}, "no key 'KEEP'"), ({"keep": "x"}, "not a time")]:
            with pytest.raises(ImproperlyConfigured, match=told), with_options(**options):
                pass


@pytest.mark.parametrize("name", ["restock", "restock_async"])
def test_a_task_with_attempts_is_retried(name, tasks, worker, signals):
    tasks.broken.add("tea")
    result = after(worker, getattr(tasks, name).enqueue("tea"), "50s")
    assert (result.status, result.attempts, result.finished_at) == ("READY", 1, None)
    assert after(worker, result, "100s").attempts == 2  # after one minute, and then two
    tasks.broken.clear()
    assert after(worker, result, "1m").return_value == "tea"
    assert [one.exception_class for one in result.errors] == [tasks.OutOfStock] * 2
    assert [one for one in signals if one[0] == "task_finished"] == [
        ("task_finished", "SUCCESSFUL")
    ]

    final = after(worker, getattr(tasks, name).enqueue("mead"), "1h")
    assert (final.status, final.attempts) == ("FAILED", 1)


def test_a_task_can_have_more_attempts_than_its_queue(tasks, worker, signals):
    tasks.broken.add("tea")
    result = after(worker, tasks.restock.enqueue("tea"), "3h")
    assert (result.status, result.attempts) == ("FAILED", 30)
    assert result.errors[-1].exception_class is tasks.OutOfStock
    assert signals.count(("task_finished", "FAILED")) == 1


def test_the_settings_have_options_for_all_tasks_and_for_one(shop, tasks, ritornello_server):
    from django.tasks.exceptions import TaskResultDoesNotExist

    own = {
        tasks.restock.module_path: {"max_attempts": 2},
        tasks.write.module_path: {"final": [f"{tasks.__name__}.OutOfStock"]},
    }
    options = {"max_attempts": 5, "keep_parked_ms": "1d", "tasks": own}
    tasks.broken.add("tea")
    with with_options(**options), ritornello_server.run(shop.app) as worker:
        results = [one.enqueue("tea") for one in (tasks.record, tasks.restock, tasks.write)]
        assert [after(worker, one, "1h").attempts for one in results] == [5, 2, 1]
        assert {one.status for one in results} == {"FAILED"}
        with pytest.raises(TaskResultDoesNotExist):
            after(worker, results[0], "1d")


@pytest.mark.parametrize("attempts", [None, 2])
def test_a_task_fails_at_its_time_limit(attempts, shop, tasks, signals, ritornello_server):
    with (
        with_options(max_attempts=attempts, repeat_ms="1h"),
        ritornello_server.run(shop.app) as worker,
    ):
        result = after(worker, tasks.dawdle.enqueue(), "70m" if attempts else 0)
        (cause,) = shop.app.count_runs().counts
    assert cause.value.startswith("not done within")
    assert (result.status, tasks.done) == ("FAILED", ["begun"] * (attempts or 1))
    assert result.errors[-1].exception_class is TimeoutError
    assert signals[-1] == ("task_finished", "FAILED")


@pytest.fixture
def mails(tasks, tmp_path, monkeypatch):  # noqa: ARG001
    """Writes the module `mails`, which belongs to no app."""
    monkeypatch.syspath_prepend(tmp_path)
    yield (tmp_path / "mails.py").write_text
    sys.modules.pop("mails", None)


def test_a_test_chooses_the_schedules_of_tasks(shop, tasks, ritornello_server):
    own = {one.module_path: {"every": "1h"} for one in (tasks.later, tasks.hurry)}
    tasks.done.append("so that it does not continue later")
    with overridden(TASKS=backend(OPTIONS={"tasks": own})):
        with pytest.raises(ValueError, match="record has no schedule"):
            ritornello_server.run(shop.app, schedules=[tasks.record])
        with ritornello_server.run(shop.app, schedules=[tasks.later]) as worker:
            worker.advance("90m")
            planned = [one.function for one in shop.app.runs(phase="planned")]
    assert planned == [f"schedule.{tasks.later.module_path}"]
    assert "try" in tasks.done


def test_a_task_runs_on_its_schedule(shop, tasks, mails, ritornello_server):
    from django.core.exceptions import ImproperlyConfigured

    mails(
        f"from django.tasks import task\nfrom {tasks.__name__} import note\n"
        "@task(every='1h')\ndef digest(): note('digest')"
    )
    with pytest.raises(ImproperlyConfigured, match=r'add "mails" to RITORNELLO\["IMPORTS"\]'):
        import_module("mails")
    own = {tasks.later.module_path: {"cron": "0 6 * * *", "zone": "Europe/Rome"}}
    tasks.done.append("so that it does not continue later")
    with overridden(RITORNELLO={"IMPORTS": ["mails"]}, TASKS=backend(OPTIONS={"tasks": own})):
        import_module("mails")
        with ritornello_server.run(shop.app) as worker:
            worker.advance("1d")
    assert tasks.done.count("try") == 1
    assert tasks.done.count("digest") in {24, 25}


def test_wrong_options_are_refused(tasks):
    from django.core.exceptions import ImproperlyConfigured
    from django.tasks import task, task_backends

    for options, told in [
        ({"max_retries": 3}, "no key 'max_retries'; its keys are cron"),
        ({"attempts": 3, "pause": 10}, 'write max_attempts=3, repeat_ms="10s"'),
        ({"keep_parked_ms": "1d"}, "set it in the backend's OPTIONS"),
        ({"max_attempts": "5"}, "attempts is '5'"),
        ({"final": "shop.Nothing"}, "final is 'shop.Nothing'"),
        ({"timeout": "soon"}, "not a time"),
        ({"zone": "UTC"}, "cron"),
    ]:
        with pytest.raises(ImproperlyConfigured, match=told):
            task(**options)(tasks.note)
        own = backend(OPTIONS={"tasks": {tasks.record.module_path: options}})
        with pytest.raises(ImproperlyConfigured, match=told), overridden(TASKS=own):
            pass
    own = backend(OPTIONS={"tasks": {tasks.record.module_path: {"every": "1h"}}})
    with pytest.raises(ImproperlyConfigured, match="need defaults"), overridden(TASKS=own):
        pass
    with with_options(tasks={"shop.typo": {"max_attempts": 2}}):
        assert [one.id for one in task_backends["default"].check()] == ["ritornello.W100"]


def test_an_unused_backend_is_not_loaded(tasks):
    with overridden(TASKS={**backend(), "old": {"BACKEND": "gone.Backend"}}):
        assert tasks.record.get_backend().alias == "default"


def test_failures_go_by_task_and_cause(shop, tasks, mails, worker, caplog):
    mails("from django.tasks import task\n@task\ndef send(to): return 1 / to['age']")
    send = import_module("mails").send
    for one in ({}, {}, {}, {"age": 0}):
        send.enqueue(one)
    tasks.broken.add("tea")
    other = tasks.record.enqueue("tea")
    worker.advance(0)
    assert caplog.text.count("return 1 / to['age']") == 2
    assert "KeyError: 'age' (3 times" in caplog.text
    # Error trackers still get each exception.
    assert sum(bool(one.exc_info) for one in caplog.records if one.name == "django.tasks") == 5

    counts = shop.app.count_runs().counts
    assert sorted((one.task, one.value.split()[0], one.parked) for one in counts) == [
        ("mails.send", "KeyError", 3),
        ("mails.send", "ZeroDivisionError", 1),
        (tasks.record.module_path, "OutOfStock", 1),
    ]
    shop.app.change_runs("cancel", group="mails.send")
    assert shop.app.count_runs().total == 1
    assert tasks.record.get_result(other.id).status == "FAILED"


REPORTS = """
import asyncio, threading
from django.db import connection
from django.tasks import task

release = threading.Event()

@task
def report(table):
    with connection.cursor() as cursor:
        cursor.execute(f"select * from {table}")
        cursor.execute("select nothing from shop_entry")

@task(timeout=1)
def blocks():
    release.wait(60)

@task(timeout=1)
async def waits():
    await asyncio.Event().wait()
"""


def test_causes_name_the_lines_of_an_installed_task(shop, worker, tmp_path, monkeypatch, caplog):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "reports.py").write_text(REPORTS)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    reports = import_module("reports")
    try:
        reports.report.enqueue("missing")
        reports.report.enqueue("shop_entry")
        reports.blocks.enqueue()
        reports.waits.enqueue()
        worker.advance(0)
    finally:
        reports.release.set()
        del sys.modules["reports"]
    assert {one.value for one in shop.app.count_runs().counts} == {
        "OperationalError at reports.py:11",
        "OperationalError at reports.py:12",
        "not done within … s at reports.py:16",
        "not done within … s at reports.py:20",
    }
    assert "2 times" not in caplog.text  # each has its traceback


def test_what_users_of_celery_are_told_to_write(shop, tasks, ritornello_server):
    from django.tasks.exceptions import TaskResultDoesNotExist

    slow = {"BACKEND": BACKEND, "OPTIONS": {"max_starts_per_minute": 1}}
    with (
        overridden(TASKS={**backend(), "slow": slow}),
        ritornello_server.run(shop.app) as worker,
        ritornello_server.sync_client() as client,
    ):
        limited = [tasks.record.using(backend="slow").enqueue(one) for one in "abcd"]
        worker.advance("70s")
        assert tasks.done == ["a", "b"]
        shop.app.change_runs("cancel", key=limited[2].id)
        worker.advance("1h")
        assert tasks.done == ["a", "b", "d"]
        with pytest.raises(TaskResultDoesNotExist):
            limited[2].refresh()

        result = after(worker, tasks.hurry.enqueue(), "1m")
        assert (result.return_value, result.attempts) == ("cleaned up", 1)
        run = client.get(("async_tasks.default", result.id))
        assert [*client.follow(run.id)] == ["half done"]


def test_a_task_of_the_backport(mails, worker, ritornello_server):
    import django_tasks.signals
    from django_tasks.exceptions import TaskResultDoesNotExist

    got = []

    def receive(task_result, **_):
        got.append(task_result.status)

    mails("from django_tasks import task\n@task(max_attempts=2)\ndef send(to): return to")
    send = import_module("mails").send
    django_tasks.signals.task_finished.connect(receive)
    result = send.using(run_after=soon(ritornello_server, hours=1)).enqueue("Ada")
    del sys.modules["mails"]  # a worker has not imported it yet
    assert after(worker, result, "2h").return_value == "Ada"
    assert got == [django_tasks.TaskResultStatus.SUCCESSFUL]
    with pytest.raises(TaskResultDoesNotExist):
        send.get_result("1")


def test_a_check_of_open_runs_causes_no_effects(shop, tasks, worker, ritornello_server):
    from ritornello.functions.replay_check import Checker

    plain = tasks.record.using(run_after=soon(ritornello_server, hours=1)).enqueue("tea")
    asleep = after(worker, tasks.with_steps.enqueue())
    (definition,) = [one for one in shop.app._definitions if one.name == "tasks.default"]
    with ritornello_server.sync_client() as client:
        runs = [client.get(("tasks.default", one.id)) for one in (plain, asleep)]
    assert Checker(definition).check(runs) == [None, None]
    assert tasks.done == ["first"]


@pytest.mark.usefixtures("worker")
def test_a_check_fails_for_a_task_that_the_code_lacks(tasks, ritornello_server, monkeypatch):
    at = soon(ritornello_server, hours=1)
    renamed = tasks.write.using(run_after=at).enqueue("tea")
    for one in "ab":
        tasks.record.using(run_after=at).enqueue(one)
    monkeypatch.delattr(tasks, "write")
    command = "check", "ritornello.django:app", "--function", "tasks.default", "--most", "1"
    done = Shell(ritornello_server.url)(*command)
    assert done.status == 1, done.err
    assert "2 open runs, 1 goes on, 1 does not" in done.out
    assert f"{renamed.id}  InvalidTask: this program has no task" in done.out


def test_a_task_survives_a_killed_worker(ritornello_cluster, tmp_path):
    settings = {
        "TASKS": backend(OPTIONS={"repeat_ms": 0}),
        "RITORNELLO": {"URL": ritornello_cluster(1).urls[0]},
        "DATABASES": {"default": sqlite(tmp_path / "shop.db")},
    }

    def shell(code):
        start = "import time; from tests.sdk.django.project.shop.tasks import hang_once\n"
        found = manage("shell", "-v0", "-c", start + code, **settings)
        assert found.returncode == 0, found.stderr
        return found.stdout.strip()

    def start_worker():
        command = [*MANAGE, "ritornello", "run"]
        return subprocess.Popen(command, env=environment(**settings))  # noqa: S603

    assert manage("migrate", **settings).returncode == 0
    with start_worker() as first:
        try:
            id = shell(f"print(hang_once.enqueue({str(tmp_path)!r}).id)")
            while not (tmp_path / "hangs").exists():
                assert first.poll() is None
                time.sleep(0.05)
            os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
        finally:
            first.kill()
    with start_worker() as second:
        try:
            said = shell(
                f"while not (found := hang_once.get_result({id!r})).is_finished: time.sleep(0.1)\n"
                "print(found.return_value, len(set(found.worker_ids)))"
            )
        finally:
            second.terminate()
    assert said == "2 2"


def test_an_isolated_worker_of_a_queue_keeps_its_limits_and_schedules(
    tasks, ritornello_cluster, tmp_path
):
    url = ritornello_cluster(1).urls[0]
    own = {tasks.echo.module_path: {"every": "1s"}}
    settings = {
        "TASKS": backend(OPTIONS={"repeat_ms": 0, "tasks": own}),
        "RITORNELLO": {"URL": url},
        "DATABASES": {"default": sqlite(tmp_path / "shop.db")},
    }
    code = f"""
import time
from ritornello.django import app
from {tasks.__name__} import block, echo, record
other = record.using(queue_name="bulk mail").enqueue("tea")
result = block.enqueue({str(tmp_path / "pid")!r})
while not (result.is_finished and app.count_runs(group=echo.module_path, ended=True).total):
    time.sleep(0.1)
    result.refresh()
other.refresh()
print(other.status, result.status, result.attempts, result.errors[-1].exception_class.__name__)
cause = app.count_runs(group=block.module_path).counts[0].value
assert cause.startswith("not done within … s at tasks.py:"), cause
"""
    assert manage("migrate", **settings).returncode == 0
    command = [*MANAGE, "ritornello", "run", "--isolate", "--queue", "default"]
    with subprocess.Popen(command, env=environment(**settings)) as worker:  # noqa: S603
        try:
            found = manage("shell", "-v0", "-c", code, **settings)
            assert found.stdout.strip() == "READY FAILED 1 TimeoutError", found.stderr
            assert found.returncode == 0, found.stderr
            with pytest.raises(ProcessLookupError):
                os.kill(int((tmp_path / "pid").read_text()), 0)
        finally:
            worker.terminate()


def ends_of(calls, options, cluster, folder, repeat_ms=0):
    """Enqueue tasks, and keep a worker running until all have ended. Returns how they did."""
    settings = {
        "TASKS": backend(OPTIONS={"repeat_ms": repeat_ms}),
        "RITORNELLO": {"URL": cluster.urls[0], "OUTBOXES": []},
        "DATABASES": {"default": sqlite(folder / "shop.db")},
    }
    code = f"""
import time
from tests.sdk.django.project.shop import tasks
results = [getattr(tasks, one).enqueue() for one in {calls!r}]
print(flush=True)
end_s = time.monotonic() + 90
for one in results:
    while not one.is_finished and time.monotonic() < end_s:
        time.sleep(0.2)
        one.refresh()
    print(one.status, one.attempts)
"""
    how = {"env": environment(**settings), "text": True}
    command = [*MANAGE, "shell", "-v0", "-c", code]
    with subprocess.Popen(command, stdout=subprocess.PIPE, **how) as shell:  # noqa: S603
        shell.stdout.readline()
        while shell.poll() is None:  # as a supervisor would
            with subprocess.Popen([*MANAGE, "ritornello", "run", *options], **how) as worker:  # noqa: S603
                while worker.poll() is None and shell.poll() is None:
                    time.sleep(0.05)
                worker.terminate()
        return shell.stdout.read().splitlines()


def test_a_task_whose_process_is_killed_uses_up_its_attempts(ritornello_cluster, tmp_path):
    """The first death and the last attempt have no pause."""
    calls = ["crash", "block_in_a_step"]
    ends = ends_of(calls, ["--isolate"], ritornello_cluster(1), tmp_path, repeat_ms="1h")
    assert ends == ["FAILED 2", "FAILED 1"]


def test_a_poisonous_task_parks_only_itself(ritornello_cluster, tmp_path):
    calls = ["crash", "stand_by", "stand_by", "stand_by_async", "stand_by_async"]
    ends = ends_of(calls, [], ritornello_cluster(1), tmp_path)
    assert [one.split()[0] for one in ends] == ["FAILED", *["SUCCESSFUL"] * 4]
