"""Celery's own worker, with each of its pools."""

import signal
import time

import pytest

from tests.sdk.app.kinds import lose_worker
from tests.sdk.unreceived import parked
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.live

THEME = "celery.celery"
each_pool = pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])


def phases(client):
    return {one.key: one.phase for one in client.list(THEME)}


@each_pool
def test_tasks_commands_and_events(client, url, app, shop, pool):
    app.send_task("early", ["never"], task_id="next-month", countdown=30 * 86_400)
    app.control.revoke("next-month")  # no worker hears this
    with app.connection() as connection:
        events = []
        receiver = app.events.Receiver(connection, {"task-succeeded": events.append})
        with receiver.Consumer() as (listening, _, _):
            worker = shop.start(url, pool, 2, worker_send_task_events=True, worker_direct=True)
            app.send_task("early", ["first"], task_id="first")
            while not events:
                listening.drain_events(timeout=PATIENCE_S)
        assert events[0]["uuid"] == "first"
    until_sync(lambda: app.control.ping(limit=1) == [{"worker-0@shop": {"ok": "pong"}}])

    links = [app.signature("late", [one], immutable=True) for one in ("one", "two")]
    (links[0] | links[1]).delay()
    app.send_task("flaky")
    app.send_task("early", ["broadcast"], exchange="everybody", routing_key="any")
    app.send_task("early", ["direct"], exchange="C.dq2", routing_key="worker-0@shop")
    app.send_task("early", ["never"], task_id="expired", expires=0.001, countdown=0.1)
    app.send_task("rejecting", task_id="rejected")
    app.send_task("unknown", task_id="unknown")
    if pool == "prefork":
        app.send_task("limited")
        shop.wait_for("limited")
    shop.wait_for("two", "flaky", "broadcast", "direct", "expired revoked", "next-month revoked")
    until_sync(lambda: phases(client) == {"rejected": "parked", "unknown": "parked"})
    assert "never" not in shop.log

    # A warm shutdown ends the running tasks, and gives the others back.
    names = [f"last-{one}" for one in range(30)]
    for name in names:
        app.send_task("late", [name, "gate"], {"seconds": 0.3}, task_id=name)
    shop.wait_for("last-0")
    worker.terminate()
    shop.open_gate()
    assert worker.wait(PATIENCE_S) == 0
    left = {one.key for one in client.list(THEME, phase="ready")}
    assert left
    assert left == {one for one in names if f"{one} ended" not in shop.log}


@each_pool
def test_an_outage_does_not_double_prefetched_tasks(
    ritornello_server, client, url, app, shop, pool
):
    shop.start(url, pool, 2 if pool == "gevent" else 1)  # gevent needs a place for commands
    names = ["a", "b", "c"]
    for name in names:
        is_late = name == "c" and pool != "gevent"  # there, it may begin before the loss is known
        app.send_task("late" if is_late else "early", [name, "gate"], task_id=name)
    shop.wait_for("a")
    until_sync(lambda: "ready" not in phases(client).values())
    # Less than two leases: tasks that are lost twice would come back one at a time.
    ritornello_server.clock.advance(45, heartbeats=False)
    if pool in {"prefork", "threads"}:  # the others receive nothing while their places are busy
        until_sync(lambda: shop.log.count("c received") > 1)
    shop.open_gate()
    until_sync(lambda: not phases(client))
    app.send_task("early", ["last"])
    shop.wait_for("b ended", "c ended", "last ended")
    assert [shop.log.count(one) for one in names] == [1, 1, 1]


@each_pool
def test_a_task_without_acks_late_is_removed_before_it_can_block(client, url, app, shop, pool):
    shop.start(url, pool, 2)
    app.send_task("early", ["a", "gate"], {"blocks": True})
    shop.wait_for("a")
    assert not phases(client)


@each_pool
def test_a_task_whose_removal_has_no_answer_runs_once(
    ritornello_server, client, url, app, shop, pool
):
    shop.start(url, pool, 2)
    ritornello_server.faults.withhold(of="remove")
    app.send_task("early", ["a"], task_id="a", time_limit=5)
    shop.wait_for("a ended")
    assert shop.log.count("a received") > 1  # so it has got its whole time limit
    assert shop.log.count("a") == 1
    assert not phases(client)


def test_a_retry_outlasts_a_short_outage(ritornello_server, url, app, shop):
    shop.start(url, "prefork")
    app.send_task("flaky", ["gate"])
    shop.wait_for("gated")
    with ritornello_server.faults.refuse():
        shop.open_gate()
        time.sleep(8)  # twice Celery's time for a connection
    shop.wait_for("flaky")


def test_gevent_kills_tasks_but_only_a_revoked_one_ends(client, url, app, shop):
    worker = shop.start(url, "gevent", 3)
    for name in ("revoked", "killed"):
        app.send_task("late", [name, "gate"], task_id=name)
    shop.wait_for("revoked", "killed")
    app.control.revoke("revoked", terminate=True)
    until_sync(lambda: "revoked" not in phases(client))
    assert parked(client) == []  # the mark of the revocation
    worker.send_signal(signal.SIGQUIT)
    worker.wait(PATIENCE_S)
    assert [*phases(client)] == ["killed"]
    assert phases(client)["killed"] != "parked"


def test_a_duplicate_that_celery_skips_is_removed(client, url, make_app, shop):
    settings = {"result_backend": f"file://{shop.folder}"}
    app = make_app(url, **settings)
    app.send_task("late", ["never"], task_id="done")
    app.backend.mark_as_done("done", None)
    with app.connection() as connection:
        connection.default_channel.basic_get("celery").requeue()
    shop.start(url, "solo", worker_deduplicate_successful_tasks=True, **settings)
    until_sync(lambda: not phases(client))
    assert "never" not in shop.log


def test_a_new_worker_learns_revocations_from_the_others(url, app, shop):
    first = shop.start(url, "solo")
    until_sync(lambda: app.control.revoke("link", reply=True, limit=1))
    shop.start(url, "solo")
    first.terminate()
    first.wait(PATIENCE_S)
    app.send_task("early", ["never"], task_id="link")
    shop.wait_for("link revoked")


def test_a_task_that_kills_workers_is_parked_alone(ritornello_server, client, url, app, shop):
    client.set_policy(THEME, max_attempts=4)
    app.send_task("killer", task_id="killer", priority=0)
    names = ["a", "b", "c"]
    for name in names:
        app.send_task("late", [name], priority=1)
    for _ in range(4):
        shop.start(url, "prefork").wait(PATIENCE_S)
        ritornello_server.clock.advance(300, heartbeats=False)
    shop.start(url, "prefork", worker_max_tasks_per_child=1)
    shop.wait_for(*names)
    until_sync(lambda: phases(client) == {"killer": "parked"})


def test_isolated_tasks_keep_their_position(ritornello_server, client, url, app, shop):
    ritornello_server.clock.freeze()
    suspects = [f"suspect-{number}" for number in range(4)]
    for name in suspects:
        app.send_task("late", [name, "gate"], task_id=name)
    for _ in range(2):
        lose_worker(client, 4, THEME)
    ritornello_server.clock.advance(1)
    for number in range(30):
        app.send_task("late", [f"fresh-{number}", "gate"])

    shop.start(url, "threads", 4, worker_prefetch_multiplier=1)
    shop.wait_for("suspect-0", "fresh-2")
    ritornello_server.clock.advance(2)
    next_ones = client.acquire_many(THEME, 3)
    for session in next_ones:
        session.remove()
    assert [session.key for session in next_ones] == suspects[1:]


def test_a_stop_returns_prefetched_tasks_as_unstarted(client, url, app, shop):
    for name in ("running", "prefetched"):
        app.send_task("late", [name, "gate"], task_id=name)
    worker = shop.start(url, "prefork")
    shop.wait_for("running", "prefetched received")
    # Celery cancels only the tasks whose start its main process has seen, and waits for the others.
    until_sync(lambda: any((app.control.inspect(limit=1).active() or {}).values()))
    worker.send_signal(signal.SIGQUIT)
    worker.wait(PATIENCE_S)
    is_unstarted = {
        view.key: view.history[-1].reason == "handed back unstarted" for view in client.list(THEME)
    }
    assert is_unstarted == {"running": False, "prefetched": True}


def test_a_task_does_not_overtake_its_revocation(url, app, shop, monkeypatch):
    monkeypatch.setattr("ritornello.celery.queues._HEAD_START_S", 5)  # for a busy machine
    shop.start(url, "solo")
    app.send_task("early", ["first"])
    app.control.revoke_by_stamped_headers({"order": "7"})
    app.send_task("early", ["never"], task_id="stamped", stamped_headers=["order"], order="7")
    app.control.revoke("named")
    app.send_task("early", ["never"], task_id="named")
    shop.wait_for("stamped revoked", "named revoked")
