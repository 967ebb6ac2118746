"""Two clusters that share an outbox."""

import json
import time
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from ritornello.common.clock import now_s
from ritornello.errors import RitornelloError
from ritornello.outbox import marks, relay, rows
from ritornello.testing import Cluster
from tests.sdk.outbox.relaying import drain, write
from tests.sdk.outbox.shops import each, with_django, with_sqlalchemy
from tests.support.archives import ROOT

pytestmark = pytest.mark.live

STORED = json.loads((ROOT / "tests/formats/outbox-4.json").read_text())


@pytest.fixture(scope="module")
def other_cluster():
    with Cluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture(params=each("sqlite", "postgres", "mariadb"))
def shops(request, database, ritornello_server, other_cluster, monkeypatch):
    """Two shops with the same table, and a cluster each."""
    monkeypatch.setattr(marks, "_LASTS_S", 3600)
    monkeypatch.setattr(marks, "_GRACE_S", 0)
    library, kind = request.param
    url, entry = database(kind)
    with (
        with_django(ritornello_server.url, {"default": entry})
        if library == "django"
        else with_sqlalchemy(ritornello_server.url, url) as shop,
        with_sqlalchemy(other_cluster.urls, url) as other,
    ):
        yield shop, other
        for run in [*other.client.list("pay")]:
            other.client.remove(run.id)


@contextmanager
def after_the_first(owner, name, interruption):
    """Interrupt a relay after its first call of a method."""
    method, pending = getattr(owner, name), [interruption]

    def interrupted(*args, **kwargs):
        result = method(*args, **kwargs)
        if pending:
            pending.pop()()
        return result

    with patch.object(owner, name, interrupted):
        yield
    assert not pending


def test_another_cluster_neither_repeats_nor_overtakes_a_started_row(shops, caplog, monkeypatch):
    shop, other = shops
    write(shop, "first", lane="ann")
    drain(shop, dies=True)
    write(shop, "second", lane="ann")
    if other.engine.name != "sqlite":  # another machine, whose clock is a day ahead
        monkeypatch.setattr(rows, "time", SimpleNamespace(time=lambda: time.time() + 86_400))
    drain(other)
    assert "the cluster memory starts runs of pay" in caplog.text
    drain(shop)

    assert (shop.runs(), other.runs(), shop.rows()) == (["first", "second"], [], [])


def test_of_two_clusters_that_have_read_a_row_only_one_starts_it(shops):
    shop, other = shops
    write(shop, "a")
    with after_the_first(relay.Relay, "_page", lambda: drain(other, dies=True)):
        drain(shop)

    assert (shop.runs(), other.runs()) == ([], ["a"])


@pytest.mark.parametrize("shops", each("sqlite"), indirect=True)
def test_a_page_is_not_started_if_another_cluster_has_marked_a_part(shops):
    shop, other = shops

    def start_one_row():
        with patch.object(relay, "_PAGE_ROWS", 1):
            drain(other, dies=True)

    for what in "ab":
        write(shop, what)
    with after_the_first(relay.Relay, "_page", start_one_row):
        drain(shop)

    assert (shop.runs(), other.runs()) == ([], ["a"])


@pytest.mark.parametrize("shops", each("sqlite"), indirect=True)
def test_a_relay_that_stalls_beyond_its_mark_starts_nothing(shops, monkeypatch):
    shop, other = shops

    def stall():
        monkeypatch.setattr(marks, "_LASTS_S", 0)
        monkeypatch.setattr(relay, "now_s", lambda: now_s() + 30)
        drain(other)

    write(shop, "a")
    with after_the_first(marks.Marker, "mark", stall):
        drain(shop)

    assert (shop.runs(), other.runs()) == ([], ["a"])


@pytest.mark.parametrize("shops", each("sqlite"), indirect=True)
def test_a_refused_row_keeps_its_mark(shops):
    """Another relay of the same cluster may find room, and start it."""
    shop, other = shops
    shop.client.set_policy("pay", max_sessions=1)
    for what in "ab":
        write(shop, what)
    drain(shop)
    drain(other)

    assert (shop.runs(), other.runs()) == (["a"], [])
    assert shop.rows("error")[0].startswith("LimitExceeded")


@pytest.mark.parametrize("shops", each("sqlite"), indirect=True)
@pytest.mark.parametrize("heir_lives", [True, False])
def test_a_cluster_that_refuses_rows_does_not_hold_them_for_ever(shops, monkeypatch, heir_lives):
    drill, real = shops
    monkeypatch.setattr(marks, "_CLOCK_S", 0)
    monkeypatch.setattr(relay, "_FUNCTION_PAUSE_S", 0)
    drill.client.set_policy("pay", max_sessions=1)
    for what in "abc":
        write(drill, what)
    heir = relay.Relay(real.app, real.table())

    def drain_both(at_s):
        monkeypatch.setattr(marks, "wall_ms", lambda: at_s * 1000)
        drain(drill)
        heir.drain()

    for at_s in (0, 1, 3600):
        drain_both(at_s)
    assert real.runs() == []

    drill.client.set_policy("pay", max_sessions=3)
    drain_both(3601 if heir_lives else 7201)
    expected = (["a"], ["b", "c"]) if heir_lives else (["a", "b", "c"], [])
    assert (drill.runs(), real.runs()) == expected


@pytest.mark.parametrize("shops", each("sqlite"), indirect=True)
def test_a_relay_that_changes_clusters_after_its_mark_starts_nothing(shops, monkeypatch):
    shop, _ = shops

    def move():
        monkeypatch.setattr(relay, "_cluster_of", lambda _: "copy")

    write(shop, "a")
    with after_the_first(marks.Marker, "mark", move):
        drain(shop)

    assert shop.runs() == []


@pytest.mark.parametrize("shops", each("sqlite"), indirect=True)
def test_nodes_with_and_without_an_id_are_one_cluster(shops, caplog):
    shop, _ = shops
    for what in "abc":
        write(shop, what)
    for room, cluster in enumerate(["unknown", "memory", "unknown"], start=1):
        shop.client.set_policy("pay", max_sessions=room)
        with patch.object(relay, "_cluster_of", return_value=cluster):
            drain(shop)
        assert len(shop.runs()) == room
    assert "the cluster unknown" not in caplog.text


def test_rows_of_a_lost_cluster_are_taken_over_with_an_error(shops, caplog):
    shop, _ = shops
    for row in STORED:
        shop.insert(row)
    with patch.object(marks, "_GRACE_S", 3600):  # perhaps only the database was away
        drain(shop)
    assert shop.runs() == []
    drain(shop)

    assert (shop.runs(), shop.rows()) == (["marked", "refused"], [])
    assert "pay with the key 'marked'. The cluster 5b0e7c1d9a3f4e26 has left it" in caplog.text


@pytest.mark.parametrize("opened", [("django", "sqlite")], indirect=True)
def test_a_mark_is_no_error_of_a_task(opened):
    with opened() as shop:
        from ritornello.django.outbox import waiting

        for row in STORED:
            shop.insert(row)
        assert waiting("pay", "marked")[1] is None
        assert waiting("pay", "refused")[1] == "LimitExceeded: the theme is full"


@pytest.mark.parametrize("opened", each("sqlite"), indirect=True)
def test_a_row_that_the_database_does_not_mark_is_reported(opened):
    with opened() as shop:
        shop.sql(
            "CREATE TRIGGER keep BEFORE UPDATE ON ritornello_outbox BEGIN SELECT RAISE(IGNORE); END"
        )
        write(shop, "a")
        with pytest.raises(RitornelloError, match="row-level security"):
            drain(shop)
        assert shop.runs() == []
