"""Database connections and transactions in runs."""

import os
import threading
from contextlib import contextmanager

import pytest

from ritornello import Remove
from ritornello.errors import RunParked
from tests.sdk.django.projects import in_this_process, new_app, postgresql, sqlite
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


LONG_S = 30


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.needs("postgres"))])
def shop(request, tmp_path):
    default = sqlite(tmp_path / "shop.db")
    if request.param == "postgresql":
        default = postgresql(*map(request.getfixturevalue, ("postgres", "postgres_database")))
    with in_this_process(default=default) as found:
        yield found


def texts(shop):
    return sorted(shop.Entry.objects.values_list("text", flat=True))


@contextmanager
def manual():
    from django.db import transaction

    transaction.set_autocommit(False)
    yield
    transaction.commit()


@contextmanager
def by_sql():
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
    yield


@pytest.mark.quick
@pytest.mark.parametrize("how", ["atomic", "other", "manual", "sql"])
@pytest.mark.usefixtures("shop")
def test_a_transaction_across_steps_is_refused_before_the_first_step(ritornello_server, how):
    from django.db import transaction

    app, done = new_app(), []
    begin = {"manual": manual, "sql": by_sql, "other": lambda: transaction.atomic("other")}

    @app.function
    def transfer():
        with begin.get(how, transaction.atomic)():
            app.step(done.append, "debit")
            app.step(done.append, "credit")

    with ritornello_server.run(app), pytest.raises(RunParked) as raised:
        transfer.start().result()
    assert done == []
    assert repr("other" if how == "other" else "default") in str(raised.value)
    assert "Move `transaction.atomic()` into a step" in str(raised.value)


@pytest.mark.usefixtures("shown")
def test_a_transaction_inside_a_step_is_rolled_back_and_done_again(shop, ritornello_server):
    from django.db import transaction

    app, failures = new_app(), [ValueError()]

    @transaction.atomic
    def both():
        app.step(shop.durable.write, "debit")
        if failures:
            raise failures.pop()
        shop.durable.write("credit")

    @app.function
    def transfer():
        app.step(both)

    with ritornello_server.run(app):
        transfer.start().result()
    assert texts(shop) == ["credit", "debit"]


@pytest.mark.parametrize("kind", ["def", "async"])
def test_a_step_that_leaves_its_transaction_open_is_not_done(shop, ritornello_server, kind):
    from asgiref.sync import sync_to_async
    from django.db import transaction

    app, is_fixed = new_app(), False

    def debit():
        transaction.set_autocommit(is_fixed)
        shop.durable.write("debit")

    async def debit_later():
        await sync_to_async(debit)()

    @app.function
    def transfer():
        app.step(debit)

    @app.aio.function
    async def transfer_later():
        await app.aio.step(debit_later)

    with ritornello_server.run(app):
        run = (transfer if kind == "def" else transfer_later.sync).start()
        with pytest.raises(RunParked, match="has left a transaction of the database 'default'"):
            run.result()
        is_fixed = True
        app.client().unpark(run.id)
        run.result()
    assert texts(shop) == ["debit"]


def test_a_cursor_of_the_function_outlives_its_steps(shop, ritornello_server):
    app = new_app()
    shop.Entry.objects.bulk_create(shop.Entry(text=text) for text in "abc")

    @app.function
    def shout():
        rows = shop.Entry.objects.order_by("text").iterator(chunk_size=1)
        return [app.step(str.upper, one.text) for one in rows]

    with ritornello_server.run(app):
        assert shout.start().result(timeout=1) == ["A", "B", "C"]


def test_the_async_orm_calls_of_a_run_do_not_wait_for_other_runs(shop, ritornello_server):
    from asgiref.sync import sync_to_async

    app, both = new_app(), threading.Barrier(2)

    async def count():
        await sync_to_async(both.wait)(LONG_S)
        return await shop.Entry.objects.acount()

    @app.aio.function(max_attempts=1)
    async def report():
        return await app.aio.step(count)

    with ritornello_server.run(app):
        runs = [report.sync.start(), report.sync.start()]
        assert [one.result() for one in runs] == [0, 0]


KEEPING = {
    "new": {},
    "kept": {"CONN_MAX_AGE": None},
    "pool": {"OPTIONS": {"pool": {"min_size": 1, "max_size": 4}}, "CONN_HEALTH_CHECKS": True},
}


def others():
    """The number of connections besides this one."""
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()")
        return cursor.fetchone()[0] - 1


@pytest.mark.needs("postgres")
@pytest.mark.parametrize("keeping", KEEPING)
def test_no_run_fails_after_a_restart_of_the_database(
    postgres, postgres_database, ritornello_server, keeping
):
    from django.db import connection

    database = postgresql(postgres, postgres_database, **KEEPING[keeping])
    with in_this_process(default=database) as shop:
        app, write = new_app(), shop.durable.write

        async def write_later(text):
            await shop.Entry.objects.acreate(text=text)

        @app.function(max_attempts=1)
        def book(restarts):
            app.step(write, "before")
            if restarts:
                app.step(postgres.restart)
            app.step(write, "after")

        @app.aio.function(max_attempts=1)
        async def book_later():
            await app.aio.step(write, "thread")
            await app.aio.step(write_later, "async")
            return await shop.Entry.objects.aexists()

        with ritornello_server.run(app):
            for restarts in (False, True, False):
                book.start(restarts).result()
                book_later.sync.start().result()
            connection.close()
            if keeping == "new":
                until_sync(lambda: others() == 0)
        assert texts(shop) == sorted(["before", "after", "thread", "async"] * 3)
        if keeping == "kept":
            until_sync(lambda: others() == 0)


@pytest.mark.needs("postgres")
def test_the_next_try_of_a_step_gets_a_new_connection(
    postgres, postgres_database, ritornello_server
):
    from django.db import transaction

    database = postgresql(postgres, postgres_database, CONN_MAX_AGE=None)
    with in_this_process(default=database) as shop:
        app, faults = new_app(), [postgres.restart]

        @transaction.atomic
        def both():
            shop.durable.write("debit")
            if faults:
                faults.pop()()
            shop.durable.write("credit")

        @app.function(max_attempts=1)
        def transfer():
            app.step.options(max_attempts=2)(both)
            return app.step(texts, shop)

        with ritornello_server.run(app):
            assert transfer.start().result() == ["credit", "debit"]


@pytest.mark.needs("postgres")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_worker_leaves_the_pool_of_its_parent_alone(postgres, postgres_database):
    from django.db import connection

    from ritornello.django.connections import Connections

    def backend():
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_backend_pid()")
            found = cursor.fetchone()[0]
        connection.close()
        return found

    pool = {"pool": {"min_size": 1, "max_size": 1}}
    with in_this_process(default=postgresql(postgres, postgres_database, OPTIONS=pool)):
        hooks, parents = Connections(), backend()
        if (child := os.fork()) == 0:
            try:
                with hooks.worker():
                    os._exit(int(backend() == parents))
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        assert backend() == parents


@pytest.mark.parametrize("kind", ["def", "async"])
def test_a_handler_that_leaves_its_transaction_open_is_parked(shop, ritornello_server, kind):
    from asgiref.sync import sync_to_async
    from django.db import transaction

    app = new_app()

    @app.handler("def")
    def debit(session):
        transaction.set_autocommit(session.key == "committed")
        shop.durable.write(session.key)
        return Remove()

    @app.aio.handler("async")
    async def debit_later(session):
        return await sync_to_async(debit)(session)

    with ritornello_server.run(app) as running:
        for key in ("open", "committed"):
            app.client().new(kind, key=key, after=0)
            running.advance(0)
        (left,) = app.client().list(kind)
    assert (left.key, left.phase) == ("open", "parked")
    assert "has left a transaction of the database 'default'" in left.history[-1].reason
    assert texts(shop) == ["committed"]


@pytest.mark.parametrize("kind", ["def", "async"])
def test_a_batch_that_leaves_its_transaction_open_parks_only_the_cause(
    shop, ritornello_server, kind
):
    from asgiref.sync import sync_to_async
    from django.db import transaction

    app = new_app()

    @app.handler("def", batch=10)
    def debit(sessions):
        transaction.set_autocommit(all(session.key != "open" for session in sessions))
        for session in sessions:
            shop.durable.write(session.key)
        return Remove()

    @app.aio.handler("async", batch=10)
    async def debit_later(sessions):
        return await sync_to_async(debit)(sessions)

    with ritornello_server.run(app, concurrency=1) as running:
        with app.client().txn() as txn:
            for key in ("open", "committed"):
                txn.new(kind, key=key, after=0)
        running.advance("1m")
        (left,) = app.client().list(kind)
    assert (left.key, left.phase) == ("open", "parked")
    assert "has left a transaction of the database 'default'" in left.history[-1].reason
    assert texts(shop) == ["committed"]
