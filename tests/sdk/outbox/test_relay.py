"""The outbox, with each library and database."""

import json
import threading
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from ritornello import Options
from ritornello.models import Trace
from ritornello.outbox import relay
from tests.sdk.django.projects import ROOT
from tests.sdk.outbox.relaying import drain
from tests.sdk.outbox.shops import RolledBack
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


TRACE = Trace(f"00-{'a' * 32}-{'b' * 16}-01")
TEXT = "\0 \x7f Łódź 🎻 \\u00fc \\ü"


@pytest.fixture
def shop(opened):
    with opened() as found:
        yield found


@contextmanager
def relaying(shop):
    """What a worker does for the outbox, without executing runs."""
    with shop.app.hooks[0].worker():
        yield


def test_a_run_starts_if_and_only_if_its_transaction_commits(shop):
    with suppress(RolledBack), shop.transaction():
        shop.start(shop.pay, "rolled back")
        with shop.transaction():
            shop.start(shop.pay, "in a released savepoint")
        raise RolledBack
    with shop.transaction():
        shop.start(shop.pay.options(key="東京"), "first")
        with suppress(RolledBack), shop.transaction():
            shop.start(shop.pay, "in a savepoint")
            raise RolledBack
        shop.start(shop.pay.options(key="大阪"), TEXT)
        assert shop.runs() == []

    assert shop.settled() == ["first", TEXT]
    assert "Łódź 🎻".encode() in shop.client.get(("pay", "大阪")).chunks[0]  # escapes are larger


def test_a_commit_does_not_wait_for_the_cluster(shop, ritornello_server):
    with ritornello_server.faults.refuse():
        with shop.transaction():
            shop.start(shop.pay, 1)
        assert shop.rows() == ["pay"]

    assert shop.settled() == [1]


@pytest.mark.quick
def test_a_row_that_outlives_its_run_and_all_keys_does_not_start_again(
    shop, ritornello_server, monkeypatch, caplog
):
    table = type(shop.table())
    delete = table.delete

    def fail(self, uids):
        if uids:
            raise ConnectionError("the database is away")
        delete(self, uids)

    with monkeypatch.context() as patched:
        patched.setattr(table, "delete", fail)
        with shop.transaction():
            shop.start(shop.pay.options(key="a"), 1)
        until_sync(lambda: "the database is away" in caplog.text)
        shop.client.remove(("pay", "a"))
        ritornello_server.clock.advance("400d")

    assert shop.settled() == []


def test_a_parked_receipt_is_reported_with_the_cure(shop, caplog):
    with shop.transaction():
        shop.start(shop.pay, 1)
    shop.settled()
    (receipt,) = shop.receipts()
    shop.client.take(receipt.id).park("by hand")

    with relaying(shop):
        shop.sql("ALTER TABLE ritornello_outbox RENAME TO away")  # this error must not hide it
        until_sync(lambda: "Has the migration" in caplog.text)
        shop.sql("ALTER TABLE away RENAME TO ritornello_outbox")
        with shop.transaction():
            shop.start(shop.pay, 2)
        until_sync(lambda: f"ritornello sessions unpark {receipt.id}" in caplog.text)
        shop.client.unpark(receipt.id)
        assert shop.settled() == [1, 2]


def test_a_late_relay_starts_nothing_again(shop, monkeypatch):
    page, calls = relay.Relay._page, count()
    is_late = threading.Event()

    def overtaken(self, rows):
        if next(calls) == 0:
            shop.app.hooks[0].relay_now(self._table)
            is_late.set()
        return page(self, rows)

    monkeypatch.setattr(relay.Relay, "_page", overtaken)
    with shop.transaction():
        shop.start(shop.pay, 1)
    assert is_late.wait(60)
    with shop.transaction():
        shop.start(shop.pay, 2)

    assert shop.settled() == [1, 2]


def test_options_and_the_trace_reach_the_run(opened):
    with opened(options=Options(trace=lambda: TRACE)) as shop:
        with shop.transaction():
            shop.start(shop.pay.options(key="a", after="1h", priority=3, group="ann"), 1)
            shop.start(shop.pay.options(key="a", on_conflict="return_existing"), 2)

        assert shop.settled() == [1]
        run = shop.client.get(("pay", "a"))
        assert (run.priority, run.group, run.traceparent) == (3, "ann", TRACE.traceparent)
        assert 3_500_000 < run.due_ms - run.created_ms <= 3_601_000


def test_a_wrong_start_is_refused_before_it_writes(shop):
    def pay(what):
        pass

    other = type(shop.app)().function(pay)
    with shop.transaction():
        for function, args, words in [
            (shop.pay, (1, 2), "too many"),
            (shop.pay.options(key=""), (1,), "a key must have"),
            (shop.post, (1,), "group="),
            (shop.pay, ("x" * 2**20,), "large_values"),
            (pay, (1,), "needs a durable function"),
            (other, (1,), "another app"),
        ]:
            with pytest.raises((TypeError, ValueError), match=words):
                shop.start(function, *args)

    assert (shop.rows(), shop.receipts()) == ([], [])


def test_a_full_function_delays_only_its_own_runs(shop, caplog, monkeypatch):
    monkeypatch.setattr(relay, "_FUNCTION_PAUSE_S", 0)  # as if each query took longer
    shop.client.set_policy("pay", max_sessions=1)
    with shop.transaction():
        for number in range(3):
            shop.start(shop.pay, number)
            shop.start(shop.post.options(group="ann"), number)
    until_sync(lambda: shop.rows() == ["pay", "pay"])

    assert "max_sessions" in shop.rows("error")[0]
    assert "a run of pay cannot start: LimitExceeded" in caplog.text
    with relaying(shop):
        shop.client.reset_policy("pay", "max_sessions")
        assert shop.settled() == shop.runs("post") == [0, 1, 2]


def test_a_failing_store_delays_only_the_run_and_its_group(opened, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(relay, "_ROW_PAUSE_MS", 1)  # as if each query took longer
    folder = tmp_path / "Łódź"  # the row gets an error with this name
    folder.mkdir()
    (folder / "post").touch()  # where the store needs a folder
    with opened(large_values=folder) as shop:
        with shop.transaction():
            for group, what in [("ann", "x" * 2**20), ("ann", "after it"), ("bob", "other")]:
                shop.start(shop.post.options(group=group, key=what[:5]), what)
        until_sync(lambda: len(shop.rows()) == 2)
        assert shop.runs("post") == ["other"]
        assert "a run of post cannot start" in caplog.text

        (folder / "post").unlink()
        with relaying(shop):
            shop.settled("post")
        assert [one.key for one in shop.client.list("post")] == ["other", "xxxxx", "after"]
        assert len([*(folder / "post").glob("[!.]*")]) == 1


def test_a_worker_starts_stored_rows_and_names_those_that_it_cannot_start(
    shop, monkeypatch, caplog
):
    monkeypatch.setattr(relay, "_STRANDED_MS", 0)
    for number in (1, 3):
        for row in json.loads((ROOT / f"tests/formats/outbox-{number}.json").read_text()):
            shop.insert(row)

    with relaying(shop):
        until_sync(lambda: "runs of renamed have waited" in caplog.text)

    assert (shop.runs(), shop.rows()) == (["order-1", "Łódź 🎻"], ["renamed"])
    assert shop.client.get(("pay", "a")).group == "ann"


def test_a_stored_sealed_row_starts_without_its_secret(shop):
    row = json.loads((ROOT / "tests/formats/outbox-2.json").read_text())
    shop.insert(row)
    with relaying(shop):
        until_sync(lambda: not shop.rows())
    assert shop.client.get(("pay", "s")).json() == [json.loads(row["start"])["call"]]


def test_only_a_step_can_start_on_commit(shop, ritornello_server):
    def write():
        with shop.transaction():
            shop.start(shop.post.options(group="ann", key="child"), 1)

    @shop.app.function(final=RuntimeError)
    def parent(*, in_step: bool):
        shop.app.step(write) if in_step else write()

    with ritornello_server.run(shop.app) as running:
        running.kill("write")
        parent.start(in_step=True).result()
        shop.post.get("child").result()
        with pytest.raises(Exception, match="move its whole transaction into one step"):
            parent.start(in_step=False).result()


def test_a_row_is_rejected_if_its_key_has_a_run_with_other_arguments(shop, caplog):
    with shop.transaction():
        shop.start(shop.pay.options(key="k"), 100)
        shop.start(shop.pay.options(key="k"), 100)
        shop.start(shop.pay.options(key="k"), 900)
        shop.start(shop.pay.options(key="k", on_conflict="return_existing"), 800)
        shop.start(shop.pay.options(key="other"), 1)

    with relaying(shop):
        until_sync(lambda: shop.rows() == ["pay"] and len(shop.runs()) == 2)
    assert "has this key, and other input" in caplog.text


@pytest.mark.parametrize("holder", ["other input", "is parked"])
def test_a_conflict_never_starts_and_does_not_block_its_group(shop, monkeypatch, holder):
    monkeypatch.setattr(relay, "_ROW_PAUSE_MS", 0)
    first = shop.post.options(key="k", group="ann").start(100 if holder == "is parked" else 1)
    if holder == "is parked":
        shop.client.take(first.id).park("an outage")
    with shop.transaction():
        shop.start(shop.post.options(key="k", group="ann"), 100)
        shop.start(shop.post.options(key="next", group="ann"), 2)
    until_sync(lambda: len(shop.rows()) == 1)
    assert holder in shop.rows("error")[0]

    shop.client.remove(first.id)
    drain(shop)
    assert (shop.runs("post"), shop.rows()) == ([2], ["post"])


def test_a_start_that_overtakes_a_row_is_compared_too(shop, monkeypatch):
    marked = relay.Relay._marked

    def overtaken(self, page, cluster):
        shop.pay.start(1, key="k")
        return marked(self, page, cluster)

    monkeypatch.setattr(relay.Relay, "_marked", overtaken)
    with shop.transaction():
        shop.start(shop.pay.options(key="k"), 900)
    until_sync(lambda: any("other input" in (error or "") for error in shop.rows("error")))
    assert shop.runs() == [1]


def test_the_job_of_a_stored_row_is_erased_with_its_parent(shop):
    @shop.app.handler("mail")
    def mail(_session, _address: str) -> None: ...

    parent = shop.pay.start(1)
    row = json.loads((ROOT / "tests/formats/outbox-6.json").read_text())
    shop.insert(row | {"start": row["start"].replace('"2f"', f'"{parent.id}"')})
    with relaying(shop):
        until_sync(lambda: not shop.rows())
    assert shop.client.get(("mail", "k")).json() == ["ada"]

    parent.erase()
    assert not [*shop.client.list("mail")]


def test_stored_rows_are_compared(shop, caplog):
    for row in json.loads((ROOT / "tests/formats/outbox-5.json").read_text()):
        shop.insert(row)
    with relaying(shop):
        until_sync(lambda: "has this key, and other input" in caplog.text)
    assert (shop.runs(), shop.rows()) == ([100], ["pay"])
