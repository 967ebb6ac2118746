"""A payload that `bring_forward` has appended is read, or its session is parked."""

from dataclasses import dataclass

import pytest

import ritornello.sync
from ritornello import Finish, Remove, Store
from tests.sdk.apps import connections_of

pytestmark = pytest.mark.live


@dataclass
class Settings:
    size: int = 1


@pytest.fixture
def app(ritornello_server):
    app = ritornello.sync.App(ritornello_server.url)
    with connections_of(app):
        yield app


def after_work(app, *chunks):
    """The session with these chunks, once a worker has ended or parked it."""
    client = app.client()
    for chunk in chunks:
        created = client.new("ship", chunk, key="a", after=0, on_conflict="bring_forward")
    with app.working():
        return client.get(created.id, wait=50)


def remove_in_transaction(app, session):
    with app.client().txn() as txn:
        txn.remove(session)


@pytest.mark.parametrize(
    "end",
    [
        lambda *_: Remove(),
        lambda *_: Finish("sent", keep="1h"),
        lambda _, session: session.remove(),
        lambda _, session: session.replace("503"),
        remove_in_transaction,
    ],
    ids=["Remove", "Finish", "remove", "replace", "txn"],
)
def test_an_unread_payload_is_not_deleted(app, caplog, end):
    @app.handler("ship")
    def ship(session, _order: int):
        verdict = end(app, session)
        return verdict if session.is_held else None

    ended = after_work(app, "501", "502")
    assert (ended.phase, ended.chunks) == ("parked", (b"501", b"502"))
    assert ended.history[-1].reason.startswith("unread payload")
    assert [getattr(record, "code", "") for record in caplog.records].count("payload_unread") == 1


def test_a_batch_keeps_an_unread_payload(app):
    @app.handler("ship", batch=5)
    def ship(_sessions, _orders: list[int]):
        return Remove()

    assert after_work(app, "501", "502").phase == "parked"


def test_a_handler_can_read_all_payloads(app):
    @app.handler("ship")
    def ship(session, order: int):
        return Finish([order, *session.saved(int)], keep="1h")

    assert after_work(app, "501", "502").json() == [[501, 502]]


def test_other_chunks_need_not_be_read(app):
    @app.handler("ship")
    def ship(_session, _order: int):
        return Finish(keep="1h")

    assert after_work(app, "501", "paid").phase == "done"


@pytest.mark.parametrize(("kind", "payload"), [(dict, {}), (Settings, {}), (list, [])])
def test_progress_that_is_never_read_does_not_park_a_retry(app, kind, payload):
    @app.handler("ship", payload=kind)
    def ship(session, _order):
        session.append([1] if kind is list else {"tried": 1})
        return Store(0) if session.epoch == 1 else None

    assert after_work(app, payload).phase == "done"


def test_a_retry_keeps_an_unread_payload(app):
    @app.handler("ship")
    def ship(session, _order: int):
        return Store(0) if session.epoch == 1 else None

    assert after_work(app, "501", "502").phase == "parked"


def test_an_unread_dict_is_kept_even_after_an_unpark(app):
    @app.handler("ship")
    def ship(_session, _order: dict): ...

    parked = after_work(app, {"id": 501}, {"id": 502})
    app.client().unpark(parked.id)
    with app.working():
        assert app.client().get(parked.id, wait=50).phase == "parked"


@dataclass
class Order:
    id: int


@pytest.mark.parametrize("attempts", [1, 2])
@pytest.mark.parametrize("progress", ["paid", {"paid": True}])
def test_a_search_for_progress_reads_no_payload(app, progress, attempts):
    @app.handler("ship")
    def ship(session, _order: Order):
        if progress not in session.chunks:
            session.append(progress)
        return Store(0) if session.attempts < attempts else None

    assert after_work(app, Order(501), Order(502)).phase == "parked"


@pytest.mark.parametrize("read", [list, len, b"".join, lambda chunks: chunks[-1]])
def test_any_other_use_of_the_chunks_reads_them(app, read):
    @app.handler("ship")
    def ship(session, _order: int):
        chunks = session.chunks
        if "paid" not in chunks:
            read(chunks)

    assert after_work(app, "501", "502").phase == "done"


@pytest.mark.parametrize(
    ("saved", "sought"),
    [([{"id": 1}, {"id": 2}], {"id": 2}), ([{"id": 501, "note": "sent"}, "paid"], "paid")],
)
def test_progress_that_resembles_a_payload_does_not_park_a_search(app, saved, sought):
    @app.handler("ship")
    def ship(session, _order: Order):
        if sought in session.chunks:
            return None
        for progress in saved:
            session.append(progress)
        return Store(0)

    assert after_work(app, Order(501)).phase == "done"
