"""The outbox with locks that nobody releases, and with users who lack rights."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event, Semaphore
from uuid import uuid4

import pytest

from ritornello.outbox import marks, relay
from ritornello.outbox.databases import LIMIT_LOCKS
from ritornello.outbox.rows import name_row, wall_ms
from tests.sdk.outbox.relaying import drain, write
from tests.sdk.outbox.shops import RolledBack, each, with_django, with_sqlalchemy
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


def shorten(monkeypatch, limit):
    for module in ("ritornello.sqlalchemy", "ritornello.django.outbox"):
        monkeypatch.setattr(f"{module}.LIMIT_LOCKS", LIMIT_LOCKS.replace(limit, "1s"))


@pytest.mark.parametrize("opened", each("postgres"), indirect=True)
@pytest.mark.parametrize("verb", ["INSERT", "UPDATE", "DELETE"])
def test_a_relay_that_vanishes_before_its_commit_stops_no_other(opened, verb, monkeypatch):
    from psycopg import Cursor

    execute, vanished, ended = Cursor.execute, Event(), Event()

    def vanish(cursor, query, *args, **kwargs):
        result = execute(cursor, query, *args, **kwargs)
        if str(query).startswith(verb) and not vanished.is_set():
            vanished.set()
            ended.wait()
            raise RolledBack
        return result

    with opened() as shop, ThreadPoolExecutor() as threads, ExitStack() as stack:
        stack.callback(ended.set)
        shorten(monkeypatch, "10s")
        write(shop, "a")
        monkeypatch.setattr(Cursor, "execute", vanish)
        threads.submit(drain, shop)
        until_sync(vanished.is_set)
        with shop.transaction():
            shop.start(shop.pay, "b")

        assert shop.settled() == ["a", "b"]


@pytest.mark.parametrize("opened", each("postgres", "mariadb"), indirect=True)
def test_a_lock_that_stays_is_logged_with_the_cure(opened, caplog, monkeypatch):
    with opened() as shop, ExitStack() as stack:
        shorten(monkeypatch, "20s")
        if shop.table().vendor != "postgresql":
            before = shop.table().scalar("SELECT @@GLOBAL.innodb_lock_wait_timeout")
            shop.sql("SET GLOBAL innodb_lock_wait_timeout = 1")
            stack.callback(shop.sql, f"SET GLOBAL innodb_lock_wait_timeout = {before}")
        write(shop, "a")
        with shop.transaction():
            sql = (
                shop.session.connection().exec_driver_sql if hasattr(shop, "session") else shop.sql
            )
            sql("UPDATE ritornello_outbox SET created_ms = 1 WHERE uid = 'a'")
            stack.enter_context(shop.app.hooks[0].worker())
            until_sync(lambda: "Another connection holds a lock" in caplog.text)

        assert shop.settled() == ["a"]


@pytest.mark.parametrize("opened", each("postgres"), indirect=True)
def test_lost_races_under_repeatable_read_are_no_errors(opened, caplog, monkeypatch):
    waiting = (
        "SELECT 1 FROM pg_locks WHERE NOT granted AND transactionid = pg_current_xact_id()::xid"
    )
    mark, turns = marks.Marker.mark, Semaphore(0)
    monkeypatch.setattr(
        marks.Marker, "mark", lambda *args: turns.acquire(timeout=60) and mark(*args)
    )
    with opened() as shop:
        write(shop, "a")
        monkeypatch.setenv("PGOPTIONS", r"-c default_transaction_isolation=repeatable\ read")

        def sql(query):
            if hasattr(shop, "session"):
                return shop.session.connection().exec_driver_sql(query).all()
            return shop.sql(query)

        with shop.app.hooks[0].worker():
            for _ in range(3):
                with shop.transaction():  # like another relay, which changes the row first
                    sql("UPDATE ritornello_outbox SET created_ms = 1 WHERE uid = 'a' RETURNING 1")
                    turns.release()
                    until_sync(lambda: sql(waiting))
            turns.release()
            assert shop.settled() == ["a"]
    assert "cannot start" not in caplog.text


@pytest.mark.parametrize("opened", each("mariadb"), indirect=True)
def test_only_a_denied_mark_is_left_out(opened):
    def refuse(verb, code):  # the server of the tests has no users
        shop.sql(
            f"CREATE OR REPLACE TRIGGER no_{verb} BEFORE {verb} ON ritornello_outbox FOR EACH ROW "
            f"SIGNAL SQLSTATE '42000' SET MYSQL_ERRNO = {code}"
        )

    with opened() as shop:
        write(shop, "a")
        refuse("UPDATE", 1290)  # as on a replica
        with pytest.raises(Exception, match="1290"):
            drain(shop)
        assert shop.runs() == []

        refuse("UPDATE", 1142)
        drain(shop)
        assert (shop.runs(), shop.rows()) == (["a"], [])


@pytest.fixture(params=each("postgres"))
def restricted(request, database, ritornello_server, monkeypatch):
    """A shop whose relays may only read, and a function that grants them more."""
    library, kind = request.param
    url, entry = database(kind)
    user = f"user_{uuid4().hex[:8]}"
    with (
        with_django(ritornello_server.url, {"default": entry})
        if library == "django"
        else with_sqlalchemy(ritornello_server.url, url) as shop
    ):

        def grant(rights):
            shop.sql(f"GRANT {rights} ON ritornello_outbox TO {user}")

        shop.table().name(name_row())
        shop.sql(f"CREATE USER {user}")
        grant("SELECT")
        # The shop keeps its connection, and only new ones are restricted.
        monkeypatch.setenv("PGOPTIONS", f"-c role={user}")
        yield shop, grant


def test_runs_start_without_the_right_to_update(restricted, caplog):
    shop, grant = restricted
    write(shop, "a")
    with shop.app.hooks[0].worker():
        until_sync(lambda: "the rights SELECT, INSERT, UPDATE and DELETE" in caplog.text)
        assert shop.runs() == []
        grant("INSERT, DELETE")
        assert shop.settled() == ["a"]

    write(shop, "b")
    write(shop, "held", error=f"starting in the cluster other at {wall_ms() // 1000 + 3600}")
    drain(shop)

    assert (shop.runs(), shop.rows("uid")) == (["a", "b"], ["held"])
    assert caplog.text.count("missing UPDATE privilege") == 1


def test_runs_start_without_the_right_to_call_set_config(restricted, monkeypatch):
    shop, grant = restricted
    monkeypatch.setenv("PGTZ", "UTC")  # otherwise Django itself calls it
    grant("INSERT, UPDATE, DELETE")
    shop.sql("REVOKE EXECUTE ON FUNCTION set_config FROM PUBLIC")
    write(shop, "a")
    drain(shop)
    assert (shop.runs(), shop.rows()) == (["a"], [])


def test_marks_begin_when_the_right_is_granted(restricted, monkeypatch):
    shop, grant = restricted
    monkeypatch.setattr(marks, "_DENIED_S", 0)
    grant("INSERT, DELETE")
    with shop.app.hooks[0].worker():
        write(shop, "a")
        assert shop.settled() == ["a"]
        grant("UPDATE")
        monkeypatch.setattr(relay.Relay, "_send", None)  # so the row stays
        write(shop, "b")
        until_sync(lambda: marks.mark_in(*shop.rows("error")))


@pytest.mark.parametrize("restricted", each("postgres")[:1], indirect=True)
def test_the_transaction_of_a_test_needs_no_right_to_update(restricted, ritornello_server):
    from sqlalchemy.orm import Session

    shop, grant = restricted
    grant("INSERT, DELETE")
    shop.sql("GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO PUBLIC")
    shop.engine.dispose()
    with ritornello_server.run(shop.app), shop.engine.begin() as outer:
        with Session(outer, join_transaction_mode="create_savepoint") as session, session.begin():
            shop.outbox.start_on_commit(session, shop.post.options(key="a", group="a"), "a")

        assert outer.exec_driver_sql("SHOW lock_timeout").scalar() == "0"
        assert shop.post.get("a").result() is None
