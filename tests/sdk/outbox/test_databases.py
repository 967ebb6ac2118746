"""The outbox with standbys, locks and copies."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from uuid import uuid4

import pytest

from ritornello.common.names import OUTBOX_THEME
from ritornello.errors import RitornelloError
from ritornello.outbox import relay, schemas
from ritornello.outbox.rows import name_row
from tests.sdk.django.projects import ROOT
from tests.sdk.outbox.relaying import drain, write
from tests.sdk.outbox.shops import RolledBack, each, with_django, with_sqlalchemy
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


@pytest.mark.parametrize("opened", each("pgpool"), indirect=True)
def test_a_standby_that_lags_neither_repeats_nor_hides_a_row(opened, pgpool):
    from django.db.models.signals import pre_delete

    def listener(**_):
        """With one, Django reads rows before it deletes them."""

    with opened() as shop, ExitStack() as stack:
        pre_delete.connect(listener)
        stack.callback(pre_delete.disconnect, listener)
        write(shop, "old")
        pgpool.lag()
        write(shop, "new")
        drain(shop)
        drain(shop)

        assert (shop.runs(), shop.rows("uid")) == (["old", "new"], ["old"])  # from the standby
        pgpool.catch_up()
        assert shop.rows() == []


@pytest.mark.needs("pgpool", "postgres")
def test_a_task_is_found_in_the_outbox_while_the_standby_lags(database, pgpool, ritornello_server):
    with with_django(ritornello_server.url, {"default": database("pgpool")[1]}) as shop:
        from ritornello.django.outbox import waiting

        pgpool.lag()
        write(shop, "a", start='{"format":1,"call":{},"key":"a"}')

        assert waiting("pay", "a") == (b"{}", None)


@pytest.mark.needs("mariadb")
@pytest.mark.parametrize("library", ["sqlalchemy", "django"])
@pytest.mark.parametrize("level", ["read uncommitted", "repeatable read", "serializable"])
def test_an_open_transaction_delays_no_other_start(library, level, database, ritornello_server):
    url, entry = database("mariadb")
    cluster, isolation = ritornello_server.url, {"isolation_level": level}
    with (
        with_django(cluster, {"default": entry | {"OPTIONS": isolation}})
        if library == "django"
        else with_sqlalchemy(cluster, url, engine=isolation) as shop,
        with_sqlalchemy(cluster, url) as slow,
        suppress(RolledBack),
        slow.transaction(),
    ):
        slow.start(slow.pay, "open")
        for done in (10, 20):
            with shop.transaction():
                for number in range(done - 10, done):
                    shop.start(shop.pay, number)
            until_sync(lambda: not slow.rows())
            assert shop.runs() == [*range(done)]
        raise RolledBack


@pytest.mark.parametrize("opened", each("sqlite"), indirect=True)
def test_a_row_that_the_database_does_not_delete_starts_once(opened):
    with opened() as shop:
        shop.sql(  # as under row-level security
            "CREATE TRIGGER keep BEFORE DELETE ON ritornello_outbox BEGIN SELECT RAISE(IGNORE); END"
        )
        write(shop, "a")
        with pytest.raises(RitornelloError, match="row-level security"):
            drain(shop)
        assert shop.runs() == ["a"]


@pytest.mark.parametrize("opened", each("postgres"), indirect=True)
def test_row_security_that_hides_rows_from_a_worker_is_logged(opened, caplog, monkeypatch):
    with opened() as shop:
        write(shop, "hidden")
        shop.sql("ALTER TABLE ritornello_outbox ENABLE ROW LEVEL SECURITY")
        relay.Relay(shop.app, shop.table()).look_for_row_security()
        assert not caplog.text  # the policies do not apply to the table's owner

        role = f"worker_{uuid4().hex}"
        shop.sql(f"CREATE ROLE {role}")
        shop.sql(f"GRANT ALL ON ritornello_outbox TO {role}")
        monkeypatch.setenv("PGOPTIONS", f"-c role={role}")  # for new connections
        with shop.app.hooks[0].worker():
            until_sync(lambda: "ritornello_outbox DISABLE ROW LEVEL SECURITY" in caplog.text)
        assert shop.runs() == []


@pytest.mark.parametrize("where", each("postgres", "mariadb"))
def test_a_tenants_table_that_no_relay_reads_is_logged(
    where, database, ritornello_server, caplog, monkeypatch
):
    monkeypatch.setattr(schemas, "_ASK_S", 60)
    library, kind = where
    url, entry = database(kind)
    tenant, table = f"{entry['NAME']}_tenant", "ritornello_outbox"
    switch = "SET LOCAL search_path = {}, public" if kind == "postgres" else "USE {}"

    def start_in(schema):
        with shop.transaction():
            sql = shop.sql if library == "django" else shop.session.connection().exec_driver_sql
            sql(switch.format(schema))
            shop.start(shop.pay, schema)

    with (
        with_django(ritornello_server.url, {"default": entry})
        if library == "django"
        else with_sqlalchemy(ritornello_server.url, url) as shop
    ):
        shop.sql(f"CREATE SCHEMA {tenant}")
        shop.sql(f"CREATE TABLE {tenant}.{table} AS SELECT * FROM {table}")  # noqa: S608
        shop.sql(f"CREATE SCHEMA IF NOT EXISTS {entry['NAME']}")  # it sees the shared table
        start_in(entry["NAME"])
        assert shop.settled() == [entry["NAME"]]
        assert "look for runs" not in caplog.text

        start_in(tenant)
        assert f"may not look for runs in {tenant}.{table}" in caplog.text


@pytest.mark.needs("postgres")
def test_a_relay_does_not_open_a_pool_that_was_closed_for_a_fork(database, ritornello_server):
    entry = database("postgres")[1] | {"OPTIONS": {"pool": True}}
    with with_django(ritornello_server.url, {"default": entry}) as shop:
        from django.db import connection

        write(shop, "a")
        connection.close()
        connection.close_pool()
        drain(shop)

        assert (shop.runs(), connection.pool.closed) == (["a"], True)


@contextmanager
def with_a_copy(library, kind, database, cluster):
    """Two shops whose tables have the same name."""
    (url, entry), (other, _) = database(kind), database(kind)
    with (
        with_django(cluster, {"default": entry})
        if library == "django"
        else with_sqlalchemy(cluster, url) as shop,
        with_sqlalchemy(cluster, other) as copy,
    ):
        for one in (shop, copy):
            write(one, "name", function="", start="shared")
        yield shop, copy


@pytest.mark.parametrize("where", each("sqlite", "postgres", "mariadb"))
def test_a_copy_of_the_database_starts_no_row_again(where, database, ritornello_server):
    with with_a_copy(*where, database, ritornello_server.url) as (shop, copy):
        write(shop, "a")
        drain(shop, dies=True)
        for what in "bc":
            write(copy, what)
            drain(copy, dies=True)
        assert shop.rows() == copy.rows() == ["pay"]
        drain(shop)
        drain(copy)

        assert (shop.runs(), shop.rows(), copy.rows()) == (["a", "b", "c"], [], [])


@pytest.mark.parametrize("opened", each("sqlite"), indirect=True)
def test_a_database_that_moves_starts_no_row_again(opened, monkeypatch):
    monkeypatch.setattr(relay, "_OTHER_PLACES", 1)
    with opened() as shop:
        for what in "abcd":
            monkeypatch.setattr(relay, "gethostname", what.upper)
            write(shop, what)
            drain(shop, dies=True)
            shop.sql("UPDATE ritornello_outbox SET retry_ms = 9999999999999")  # hides the row
        shop.sql("UPDATE ritornello_outbox SET retry_ms = 0")
        drain(shop)

        assert (shop.runs(), shop.rows()) == ([*"abcd"], [])
        (receipt,) = shop.receipts()
        assert len(json.loads(shop.client.get(receipt.id).chunks[0])) == 4


@pytest.mark.parametrize("opened", each("sqlite"), indirect=True)
@pytest.mark.parametrize("number", [1, 2])
def test_the_rows_of_a_stored_receipt_do_not_start_again(opened, number):
    stored = (ROOT / f"tests/formats/outbox-receipt-{number}.json").read_bytes()
    with opened() as shop:
        shop.client.new(OUTBOX_THEME, stored, key="stored", after="3650d")
        write(shop, "name", function="", start="stored")
        for what in ("new", "7c2e5a1b3d4f4e6a8b9c0d1e2f3a4b5c"):
            write(shop, what)
        drain(shop)

        assert (shop.runs(), shop.rows()) == (["new"], [])
        # Relays of format 1 delete each entry of this list from their table.
        entries = json.loads(shop.client.get((OUTBOX_THEME, "stored")).chunks[0])
        assert "new" in entries
        assert {*map(type, entries)} == {str}


def test_the_check_of_secrets_gets_all_rows(opened):
    with opened() as shop:
        shop.table().name(name_row())
        write(shop, "due")
        write(shop, "refused", retry_ms=2**50)
        write(shop, "unknown", function="renamed")
        with ThreadPoolExecutor() as threads:
            rows = threads.submit(shop.app.hooks[0].rows).result()
        assert [one.uid for one in rows] == ["due", "refused", "unknown"]


@pytest.mark.parametrize("opened", each("sqlite")[:1], indirect=True)
def test_endless_refusals_do_not_prolong_the_pause_of_a_function(opened, monkeypatch):
    monkeypatch.setattr(relay, "_FUNCTION_PAUSE_S", 0)
    refusals = []

    def on_refusal(_, function, __, **_options):
        refusals.append(function)
        shop.client.set_policy("pay", max_sessions=2)
        if len(shop.runs()) < 2 and len(refusals) < 10:
            write(shop, f"bad-{len(refusals)}", function="post", start="{}")

    monkeypatch.setattr(relay.Relay, "complain", on_refusal)
    with opened() as shop:
        shop.client.set_policy("pay", max_sessions=1)
        for what in "ab":
            write(shop, what)
        drain(shop)
        assert (shop.runs(), refusals[0]) == (["a", "b"], "pay")
        assert len(refusals) < 10


@pytest.mark.parametrize("opened", each("sqlite")[:1], indirect=True)
def test_endless_refusals_do_not_prolong_the_pause_of_a_row(opened, monkeypatch):
    refusals = []
    monkeypatch.setattr(relay, "wall_ms", lambda: 20_000 * len(refusals))

    def on_refusal(_, function, __, **_options):
        refusals.append(function)
        if not shop.runs() and len(refusals) < 10:
            write(shop, f"bad-{len(refusals)}", function="post", start="{}")

    monkeypatch.setattr(relay.Relay, "complain", on_refusal)
    with opened() as shop:
        write(shop, "paused", retry_ms=30_000)
        write(shop, "bad", function="post", start="{}")
        drain(shop)
        assert shop.runs() == ["paused"]
        assert len(shop.rows()) < 10, "it has started while rejected rows kept coming"


@pytest.mark.parametrize("opened", each("sqlite")[:1], indirect=True)
def test_a_row_waits_for_the_cancelled_run_with_its_key(opened, caplog):
    with opened() as shop:
        run = shop.pay.start("old", key="a")
        shop.client.send(run.id, "ritornello.cancel")
        with shop.transaction():
            shop.start(shop.pay.options(key="a"), "new")
        until_sync(
            lambda: any("is cancelled" in (row.error or "") for row in shop.app.hooks[0].rows())
        )

        run.cancel(force=True)
        with shop.app.hooks[0].worker():
            assert shop.settled() == ["new"]
    assert "cannot start" not in caplog.text
