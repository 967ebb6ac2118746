"""Handlers with `batch`."""

import asyncio
import threading
from contextlib import contextmanager

import pytest

import ritornello.sync
from ritornello import Finish, Later, Park, Remove, Store
from ritornello.workers.batches import collector
from tests.sdk.app.batches import Event, app, define, fill  # noqa: F401 - fixtures
from tests.sdk.app.kinds import lose_worker
from tests.sdk.cli.commands import Shell
from tests.support.waiting import until_sync

# ruff: noqa: F811 - imported fixtures

pytestmark = pytest.mark.live


def keys_in(app, phase):
    return sorted(int(view.key) for view in app.client().list("events", phase=phase))


def last_reason(app, key):
    return app.client().get(("events", str(key))).history[-1].reason


def test_a_backlog_fills_the_batches(app, define):
    calls = []
    define(lambda _, numbers: calls.append(numbers) or Remove(), linger="1h")
    fill(app, 1000)
    with app.working():
        until_sync(lambda: len(calls) == 10)
    assert sorted(calls) == [[*range(start, start + 100)] for start in range(0, 1000, 100)]
    assert not [*app.client().list("events")]


def test_a_partial_batch_lingers_and_goes_back_at_a_stop(app, define):
    calls = []
    insert = define(lambda _, numbers: calls.append(numbers) or Remove(), batch=3, linger="1h")
    with app.working():
        for number in range(5):
            insert.sync.new(Event(number), key=str(number))
        until_sync(lambda: calls and keys_in(app, "active") == [3, 4])
    assert calls == [[0, 1, 2]]
    assert [view.attempts for view in app.client().list("events", phase="ready")] == [0, 0]


def test_each_session_can_have_its_own_verdict(app, define, ritornello_server):
    verdicts = [Remove(), Finish(Event(7), keep="1h"), Store("1h"), Park("no"), Later(60)]
    define(lambda _, numbers: [verdicts[number] for number in numbers])
    fill(app, 5)
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert [keys_in(app, phase) for phase in ("done", "stored", "parked")] == [[1], [2, 4], [3]]


def test_an_invalid_payload_parks_only_itself(app, define, ritornello_server):
    define(lambda *_: 1 / 0)
    fill(app, 3)
    app.client().new("events", "{}", key="9", after=0)
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert (keys_in(app, "stored"), keys_in(app, "parked")) == ([0, 1, 2], [9])
    assert last_reason(app, 9) == "invalid payload: number is missing"
    assert last_reason(app, 0).startswith("ZeroDivisionError at test_batches.py:")


@pytest.mark.parametrize(
    "error", [KeyError(), Park("bad"), SystemExit(1), asyncio.CancelledError()]
)
@pytest.mark.parametrize("max_attempts", [2, 3, 5])
def test_a_bad_session_parks_only_itself(app, define, ritornello_server, error, max_attempts):
    def handle(_, numbers):
        if 17 in numbers:
            raise type(error)(*error.args)
        return Remove()

    define(handle, max_attempts=max_attempts)
    fill(app, 120)
    with ritornello_server.run(app) as running:
        running.advance("1h")
    assert [(view.key, view.phase) for view in app.client().list("events")] == [("17", "parked")]


@pytest.mark.parametrize(("batch", "expected"), [(500, [50] * 10), (9, [3] * 3)])
def test_sessions_stay_in_batches_after_an_outage(app, define, batch, expected):
    retried = []

    def handle(sessions, numbers):
        if sessions[0].attempts == 1:
            raise ConnectionError
        retried.append(len(numbers))
        return Remove()

    define(handle, batch=batch, linger="1h", repeat_ms=0)
    fill(app, batch)
    with app.working():
        until_sync(lambda: sum(retried) == batch)
    assert retried == expected


@pytest.mark.parametrize(
    ("returned", "reason"),
    [
        (len, "ValueError"),
        (lambda _: [Remove()], "ValueError"),
        (lambda sessions: sessions.reverse() or [Remove(), Park()], "ValueError"),
    ],
    ids=["number", "short", "reordered"],
)
def test_unclear_verdicts_fail_the_call(app, define, ritornello_server, returned, reason):
    define(lambda sessions, _: returned(sessions))
    fill(app, 2)
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert keys_in(app, "stored") == [0, 1]
    assert last_reason(app, 0).startswith(reason)


def test_verdicts_for_sorted_payloads_fail_the_call(app, ritornello_server):
    @app.handler("events", batch=2)
    def insert(_sessions, events: list[Event]):
        events.sort(key=lambda event: -event.number)
        return [Park() if event.number else Remove() for event in events]

    fill(app, 2)
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert keys_in(app, "stored") == [0, 1]


def test_one_crash_isolates_no_session_of_a_small_batch(app, define):
    release = threading.Event()
    began = []
    define(lambda sessions, _: began.extend(sessions) or release, batch=3)
    fill(app, 3)
    lose_worker(app.client(), 3, "events")
    with app.working():
        until_sync(lambda: len(began) == 3)
        release.set()


def test_no_batch_waits_for_a_call_if_that_counts_against_progress(app, define):
    release = threading.Event()
    began = []
    define(lambda *_: began.append(1) or release, batch=3, linger="1m", progress_ms="1h")
    fill(app, 9)
    with app.working(1):
        until_sync(lambda: began)
        app.client().new("other", after=0)  # a commit that follows any credit
        assert keys_in(app, "active") == [0, 1, 2]
        release.set()
        until_sync(lambda: len(began) == 3)


def test_a_handler_can_end_some_sessions_itself(app, ritornello_server):
    @app.handler("events", batch=10)
    def insert(sessions):
        sessions[0].park("bad")
        return Remove()

    fill(app, 3)
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert [(view.key, view.phase) for view in app.client().list("events")] == [("0", "parked")]


def test_later_postpones_the_whole_batch(app, define, ritornello_server):
    sizes = []

    def handle(sessions, _):
        sizes.append(len(sessions))
        raise Later("1m")

    define(handle, batch=20)
    fill(app, 20)
    with ritornello_server.run(app) as running:
        running.advance("10m")
    assert sum(sizes) >= 10 * 20
    assert max(sizes[5:]) > 2
    assert not keys_in(app, "parked")


def test_a_batch_has_a_limit_in_bytes(app, define, ritornello_server, monkeypatch):
    monkeypatch.setattr(collector, "BATCH_BYTES", 3 * len('{"number":0}'))
    sizes = []
    define(lambda sessions, _: sizes.append(len(sessions)) or Remove())
    fill(app, 10)
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert (max(sizes), sum(sizes)) == (3, 10)


def test_a_timeout_fails_the_call_and_frees_its_slot(app, define):
    release = threading.Event()
    define(lambda _, numbers: release if 0 in numbers else Remove(), timeout=0.2, repeat_ms="1h")
    fill(app, 2)
    with app.working(1):
        until_sync(lambda: keys_in(app, "stored") == [0, 1])
        app.client().new("events", Event(2), key="2", after=0)
        until_sync(lambda: last_reason(app, 0) and len([*app.client().list("events")]) == 2)
        release.set()
    assert last_reason(app, 0).startswith("not done within 0.2 s")


def test_a_lost_session_does_not_cancel_the_call(app, define, ritornello_server):
    release = threading.Event()
    began = []
    define(lambda sessions, _: began.extend(sessions) or release, batch=3, linger="1h")
    fill(app, 3)
    with app.working():
        until_sync(lambda: began)
        Shell(ritornello_server.url).good("sessions", "park", began[1].id, "--force")
        until_sync(lambda: began[1].is_lost)
        release.set()
    assert [(view.key, view.phase) for view in app.client().list("events")] == [("1", "parked")]


@pytest.mark.parametrize("is_in_time", [True, False])
def test_a_stop_waits_for_the_call(app, define, is_in_time):
    release = threading.Event()
    began = []
    define(lambda *_: began.append(1) or release, batch=3, linger="1h")
    fill(app, 3)
    worker = app.worker(options=ritornello.WorkerOptions(grace_s=60 if is_in_time else 0))
    thread = threading.Thread(target=worker.run)
    thread.start()
    until_sync(lambda: began)

    worker.stop()
    if is_in_time:
        release.set()
    thread.join()
    release.set()
    assert keys_in(app, "ready") == ([] if is_in_time else [0, 1, 2])
    assert not keys_in(app, "active")


def test_blocked_batches_starve_no_other_handler(app, define):
    release = threading.Event()
    began = []
    define(lambda *_: began.append(1) or release)
    app.handler("other")(lambda _: Finish(keep="1h"))
    fill(app, 300)
    with app.working(1):
        until_sync(lambda: began)
        assert app.client().get(app.client().new("other", after=0).id, wait=50).phase == "done"
        assert began == [1]
        release.set()


def test_a_hook_can_prevent_the_verdicts(app, define, ritornello_server):
    seen = []

    class Transaction(ritornello.Hooks):
        @contextmanager
        def handling_batch(self, sessions):
            yield
            seen.extend(session.verdict for session in sessions)
            raise ConnectionError

    app.add_hooks(Transaction())
    define(lambda *_: Remove())
    fill(app, 2)
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert (seen, keys_in(app, "stored")) == ([Remove()] * 2, [0, 1])


class ForOne(ritornello.Hooks):
    @contextmanager
    def handling(self, _session):
        yield


def single(sessions, event: Event): ...


def several(sessions: list[ritornello.sync.Session], events: list[Event]): ...


def without_sessions(events: list[Event]): ...


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda app: app.handler("a", batch=5, max_attempts=1), "would park its whole batch"),
        (lambda app: app.handler("a", batch=5, max_active=1), "max_active counts sessions"),
        (lambda app: app.handler("a")(several), "list of sessions, so it needs batch"),
        (lambda app: app.handler("a", batch=5)(without_sessions), "gets the sessions"),
        (lambda app: app.handler("a", batch=0), "batch is 0"),
        (lambda app: app.handler("a", batch=True), "batch is True"),
        (lambda app: app.handler("a", linger="1s"), "needs batch=N"),
        (lambda app: app.handler("a", batch=5, linger="soon"), "linger"),
        (lambda app: app.handler("a", batch=5, linger=5, progress_ms="5s"), "shorter than"),
        (lambda app: app.handler("a", batch=5)(single), r"annotate it as list\[Event\]"),
        (lambda app: app.add_hooks(ForOne()) or app.handler("a", batch=5), "takes one session"),
        (lambda app: app.handler("a", batch=5)(print) and app.add_hooks(ForOne()), "also define"),
    ],
)
def test_mistakes_fail_at_import(mistake, message):
    with pytest.raises((TypeError, ValueError), match=message):
        mistake(ritornello.sync.App("http://127.0.0.1:1"))


@pytest.mark.parametrize("setting", ["progress_ms", "max_active"])
@pytest.mark.parametrize("is_running", [False, True])
def test_a_policy_that_does_not_fit_the_batch_is_logged(
    app, setting, is_running, monkeypatch, caplog
):
    if is_running:
        monkeypatch.setattr("ritornello.app.registration.policies._WATCH_S", 0.01)
        monkeypatch.setattr("ritornello.app.registration.policies._WATCH_GAP_S", 0.01)
    app.handler("events", batch=5_000, linger="1m", max_attempts=7)(lambda _: Remove())
    client = app.client()
    if not is_running:
        client.set_policy("events", **{setting: 2_000})

    with app.working():
        until_sync(lambda: any(theme.policy.max_attempts == 7 for theme in client.themes()))
        client.set_policy("events", **{setting: 2_000})
        until_sync(lambda: f"Raise {setting}" in caplog.text)
    assert caplog.text.count("does not fit its batch handler") == 1
