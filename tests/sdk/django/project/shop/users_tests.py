"""Tests as users write them. `test_users_tests.py` runs them with pytest-django."""

import asyncio
import threading
from functools import partial

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import IntegrityError, connections, transaction
from django.test import TestCase

from ritornello.django import app, start_on_commit
from ritornello.django.models import OutboxRow
from ritornello.errors import RunNotFound, RunParked
from ritornello.testing import LocalServer
from tests.sdk.django.project.shop.durable import book, write
from tests.sdk.django.project.shop.models import Entry


@pytest.fixture(params=["db", "transactional_db"])
def running(request, ritornello_server):
    request.getfixturevalue(request.param)
    assert not Entry.objects.exists()  # other tests leave no rows
    with ritornello_server.run(app) as found:
        yield found


def texts():
    return sorted(Entry.objects.values_list("text", flat=True))


async def count():
    return await Entry.objects.acount()


@app.aio.function(max_attempts=1)
async def book_later():
    await app.aio.step(write, "thread")
    return await app.aio.step(count)


@pytest.mark.usefixtures("running")
def test_runs_of_both_kinds_see_the_rows_of_the_test():
    write("test")
    book.start("run").result()
    assert book_later.sync.start().result() == 3
    assert texts() == ["run", "test", "thread"]


@pytest.mark.usefixtures("transactional_db")
async def test_an_async_test(ritornello_server):
    await Entry.objects.acreate(text="test")
    async with ritornello_server.run(app.aio):
        await (await book.aio.start("run")).result()
        assert await (await book_later.start()).result() == 3
    await sync_to_async(connections.close_all)()  # or PostgreSQL could not drop the database


def write_again(number):
    Entry.objects.create(pk=number, text="again")


@app.function(max_attempts=1, final=IntegrityError)
def collide(number):
    try:
        app.step(write_again, number)
    except IntegrityError:
        return app.step(texts)


@pytest.mark.usefixtures("running")
def test_an_error_of_the_database_does_not_break_the_test():
    assert collide.start(write("test")).result() == ["test"]


def keep_and_drop(text):
    with transaction.atomic(durable=True):
        transaction.on_commit(lambda: write(f"after {text}"))
        write(text)
    with transaction.atomic():
        write("dropped")
        transaction.set_rollback(True)


@app.function(max_attempts=1)
def mixed(text):
    app.step(keep_and_drop, text)


@pytest.mark.usefixtures("running")
def test_the_transactions_of_the_test_and_of_many_runs_stay_apart():
    runs, wanted = [], []
    for number in range(30):
        runs.append(mixed.start(str(number)))
        wanted += [str(number), f"after {number}", "test"]
        with transaction.atomic():
            write("dropped")
            transaction.set_rollback(True)
        write("test")
    for one in runs:
        one.result()
    assert texts() == sorted(wanted)


@app.function
def across():
    with transaction.atomic():
        app.step(write, "debit")


@pytest.mark.usefixtures("running")
def test_a_transaction_across_steps_is_refused_as_in_production():
    with pytest.raises(RunParked, match="into a step"):
        across.start().result()


@transaction.atomic
def order(text):
    start_on_commit(book.options(key=text), text)
    with transaction.atomic():
        start_on_commit(book, "dropped")
        transaction.set_rollback(True)


@app.function
def order_in_a_step():
    app.step(order, "step")


def test_the_outbox_starts_runs_of_the_test_and_of_steps(
    running, django_capture_on_commit_callbacks
):
    with django_capture_on_commit_callbacks(execute=True):
        order("test")
    book.get("test").result()
    order_in_a_step.start()
    running.advance(0)
    assert texts() == ["step", "test"]


@pytest.mark.usefixtures("transactional_db")
def test_without_the_test_kit_a_start_stays_in_the_outbox():
    order("test")
    assert [one.function for one in OutboxRow.objects.all()] == ["book"]
    assert "ritornello-outbox" not in [one.name for one in threading.enumerate()]


@pytest.mark.usefixtures("db")
def test_a_start_whose_commit_is_not_captured(ritornello_server):
    with ritornello_server.run(app):
        order("test")
        for use in (book.get, lambda key: book.send(key, "paid")):
            with pytest.raises(RunNotFound, match=r"outbox.*django_capture_on_commit_callbacks"):
                use("test")


@pytest.mark.usefixtures("running")
def test_work_cannot_be_created_in_a_transaction():
    with transaction.atomic():
        with pytest.raises(RuntimeError, match=r"Use start_on_commit\(book, "):
            book.start("run")
        with pytest.raises(RuntimeError, match="Use start_on_commit"):
            book.send("run", "paid", start=("run",))
        with pytest.raises(RuntimeError, match=r"Use transaction\.on_commit"):
            app.client().new("mail", after=0)
    assert [*app.client().list()] == []


@app.handler("reminders")
def remind(_session, _text: str): ...


@pytest.mark.usefixtures("running")
def test_nothing_can_be_changed_in_a_transaction():
    job = remind.new("call Ada", after="1d")
    run = book.start("later", key="later", after="1d")
    client = app.client()
    before = [*client.list()]
    with transaction.atomic():
        for change in (
            *(job.cancel, job.bring_forward, job.unpark, lambda: job.set_priority(1)),
            *(run.cancel, run.bring_forward, run.erase, lambda: run.send("paid")),
            *(book.cancel_all, book.run_now, lambda: book.send("later", "paid")),
            *(partial(method, job.id) for method in (client.cancel, client.bring_forward)),
            lambda: client.remove(job.id),
            lambda: client.send(job.id, "paid"),
            lambda: client.change_sessions("remove", "reminders"),
            lambda: app.change_runs("cancel", "book"),
        ):
            with pytest.raises(RuntimeError, match=r"Use transaction\.on_commit"):
                change()
        assert app.change_runs("cancel", "book", dry_run=True).count == 1
    assert [view.revision for view in client.list()] == [view.revision for view in before]
    job.cancel()
    run.cancel(force=True)


@pytest.mark.usefixtures("running")
@pytest.mark.filterwarnings("ignore:async_to_sync was passed a non-async-marked callable")
def test_async_to_sync_does_not_escape_a_transaction():
    with transaction.atomic():
        for create in (book.aio.start, remind.aio.new):
            with pytest.raises(RuntimeError, match="Use start_on_commit"):
                async_to_sync(create)("refused")
            with pytest.raises(RuntimeError, match="Use start_on_commit"):
                asyncio.run(create("refused"))
    assert [*app.client().list()] == []

    async_to_sync(book.aio.start)("allowed")
    book.start("sync").result()


@pytest.mark.usefixtures("running")
def test_the_transaction_of_another_task_refuses_nothing():
    entered, created = threading.Event(), threading.Event()

    @transaction.atomic
    def hold():
        entered.set()
        created.wait(50)

    async def create():
        await asyncio.to_thread(entered.wait, 50)
        try:
            return await remind.aio.new("call Ada", after="1d")
        finally:
            created.set()

    @async_to_sync
    async def both():
        return await asyncio.gather(create(), sync_to_async(hold)())

    assert both()[0].created


def test_a_start_without_the_fixture():
    book.start("real")


def test_a_message_with_a_start_without_the_fixture():
    book.send("real", "paid", start=("real",))


@pytest.mark.filterwarnings("ignore:this test starts")
def test_a_start_in_the_real_cluster_on_purpose():
    book.start("real")


class WithoutPytest(TestCase):
    @classmethod
    def setUpTestData(cls):
        write("class")

    def test_a_run_sees_the_rows_of_the_class(self):
        with LocalServer() as server, server.run(app):
            assert book_later.sync.start().result() == 2
