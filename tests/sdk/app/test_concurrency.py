"""A handler with `concurrency`, and the schedules of handlers, have their own slots."""

import threading
from collections import Counter
from contextlib import contextmanager

import pytest

import ritornello.sync
from ritornello import Remove
from ritornello.transport import prefetch
from tests.sdk.app.kinds import Kind, start
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

SYNC = Kind(is_handler=True, is_async=False)
ASYNC = Kind(is_handler=True, is_async=True)
FUNCTION = Kind(is_handler=False, is_async=False)
STYLES = pytest.mark.parametrize(
    ("own", "other"), [(SYNC, SYNC), (ASYNC, ASYNC), (SYNC, ASYNC), (ASYNC, SYNC)], ids=str
)


@pytest.fixture
def app(ritornello_server):
    return ritornello.sync.App(ritornello_server.url)


@pytest.fixture
def client(ritornello_sync_client):
    return ritornello_sync_client


@pytest.fixture
def release():
    event = threading.Event()
    yield event
    event.set()


@contextmanager
def working(app, **options):
    worker = app.worker(options=ritornello.WorkerOptions(**options))
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join(60)
        assert not thread.is_alive()


def enqueue(client, theme, count):
    for number in range(count):
        start(client, f"{theme}-{number}", theme)


def is_drained(client, *themes):
    return not any(view.ready or view.active for view in map(client.theme, themes))


@STYLES
def test_each_handler_gets_exactly_its_slots(app, client, release, own, other):
    begun = []

    def work(key):
        begun.append(key.partition("-")[0])
        return release

    own.define(app, work, name="wide", concurrency=5)
    own.define(app, work, name="narrow", concurrency=1)
    other.define(app, work, name="shared")
    slots = {"wide": 5, "narrow": 1, "shared": 2}
    for theme in slots:
        enqueue(client, theme, 8)

    with working(app, concurrency=2):
        until_sync(lambda: Counter(begun) == slots)
        assert {theme: client.theme(theme).active for theme in slots} == slots
        release.set()
        until_sync(lambda: is_drained(client, *slots))
    assert Counter(begun) == dict.fromkeys(slots, 8)


def test_the_themes_of_a_handler_share_its_slots(app, client, release):
    @app.handler("pack", "export", concurrency=3)
    def work(_session):
        release.wait()

    enqueue(client, "pack", 4)
    enqueue(client, "export", 4)
    with working(app):
        until_sync(lambda: client.theme("pack").active + client.theme("export").active == 3)
        assert client.theme("pack").ready + client.theme("export").ready == 5
        release.set()
        until_sync(lambda: is_drained(client, "pack", "export"))


def test_a_batch_handler_counts_its_calls(app, client, release):
    calls = []

    @app.handler("rows", batch=2, concurrency=3)
    def write(sessions):
        calls.append(sessions)
        release.wait()

    enqueue(client, "rows", 12)
    with working(app, concurrency=1):
        until_sync(lambda: len(calls) == 3)
        release.set()
        until_sync(lambda: is_drained(client, "rows"))


@STYLES
def test_a_stop_returns_unfinished_sessions(app, client, release, own, other):
    begun = []
    own.define(app, lambda key: begun.append(key) or release, name="own", concurrency=2)
    other.define(app, lambda _: 0, name="shared")
    enqueue(client, "own", 3)

    with working(app, grace_s=0):
        until_sync(lambda: len(begun) == 2)
    assert (client.theme("own").active, client.theme("own").ready) == (0, 3)
    assert len(begun) == 2


def test_a_full_handler_shows_as_a_full_worker(app, client, release):
    begun = []
    SYNC.define(app, lambda key: begun.append(key) or release, name="own", concurrency=2)
    enqueue(client, "own", 2)
    with working(app, concurrency=10):
        until_sync(lambda: len(begun) == 2)
        [shell] = app._parts.workers
        assert shell._worker._load == (10, 10)
        release.set()


def define_schedule(app):
    FUNCTION.define(app, lambda _: 0, name="schedule.orders", every="1d")


@pytest.mark.parametrize("kind", [SYNC, ASYNC], ids=str)
@pytest.mark.parametrize("beside", ["schedule", "function"])
def test_prefetch_stays_on(app, client, release, kind, beside, monkeypatch, caplog):
    # On a busy machine, every handler would count as slow.
    monkeypatch.setattr(prefetch, "WAIT_MAX_S", 600)
    monkeypatch.setattr(prefetch, "_WINDOW_S", 600)
    options = {"concurrency": 1} if beside == "function" else {}
    kind.define(app, lambda key: release if key == "orders-9" else 0, name="orders", **options)
    if beside == "function":
        FUNCTION.define(app, lambda _: 0, name="report")
    else:
        define_schedule(app)
    enqueue(client, "orders", 20)

    with working(app, concurrency=1, prefetch=4):
        until_sync(lambda: client.get(("orders", "orders-8")).phase == "done")
        until_sync(lambda: client.theme("orders").active > 2)
        release.set()
    assert "prefetch is off" not in caplog.text


def test_a_def_schedule_needs_no_shared_thread_beside_an_async_one(app, client, release):
    SYNC.define(app, lambda _: release, name="slow")
    ASYNC.define(app, lambda _: None, name="yearly", cron="0 0 1 1 *")
    SYNC.define(app, lambda _: None, name="tick", every="1s")
    enqueue(client, "slow", 1)
    client.pause_theme("schedule.tick")

    with working(app, concurrency=1):
        try:
            until_sync(lambda: client.theme("slow").active)
            client.resume_theme("schedule.tick")
            until_sync(lambda: client.theme("tick").ready)
        finally:
            release.set()


def test_a_schedule_does_not_keep_a_test_from_killing_handlers(app, client, ritornello_server):
    epochs = []

    @app.handler("orders")
    def ship(session):
        epochs.append(session.epoch)
        if "paid" not in session.chunks:
            session.append("paid")
        return Remove()

    define_schedule(app)
    with ritornello_server.run(app) as running:
        running.kill()
        client.new("orders", after=0)
        running.advance(0)
    assert len(epochs) == 2
