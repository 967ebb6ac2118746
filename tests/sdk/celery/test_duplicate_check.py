"""The rare ends of a task without `acks_late`. Each test plays a worker and its pool."""

import threading
from queue import SimpleQueue

import pytest

from ritornello.errors import Outcome
from tests.sdk.celery.receiving import THEME, receive
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.live


@pytest.fixture
def connection(app):
    app.send_task("a", task_id="a")
    with app.connection() as opened:
        yield opened


def check_for(message):
    from ritornello.celery import duplicate_check

    return duplicate_check.check_for(message, acks_late=False, limit_s=600)


def test_a_task_returns_if_its_process_never_removes_it(connection, client, monkeypatch):
    monkeypatch.setattr("ritornello.celery.receiving._HAND_OVER_S", 0.01)
    messages = receive(connection, 1, prefetch=1)
    late_check = check_for(messages[0])
    messages[0].ack()
    connection.drain_events(timeout=PATIENCE_S)
    assert [one.headers["id"] for one in messages] == ["a", "a"]

    # If that process was only slow, it must not begin as well.
    assert late_check.why_not() is Outcome.NOT_APPLIED
    assert check_for(messages[1]).why_not() is None
    assert not list(client.list(THEME))


def test_a_worker_that_froze_during_a_removal_reports_the_loss(
    ritornello_server, connection, client, monkeypatch, caplog
):
    from ritornello.celery import duplicate_check

    check = check_for(receive(connection, 1)[0])
    assert check.why_not() is None  # the pool does not get this answer

    # After the freeze, the cluster has forgotten the removal's idempotency key.
    ritornello_server.clock.advance(600)
    later_s = duplicate_check.now_s() + 600
    monkeypatch.setattr(duplicate_check, "now_s", lambda: later_s)
    check.on_refused(Outcome.UNKNOWN)
    until_sync(lambda: "a[a] has not begun, and may be lost" in caplog.text)
    assert not list(client.list(THEME))  # another worker may have run it


def test_a_task_whose_removal_was_not_sent_returns_at_once(connection, client):
    messages = receive(connection, 1)
    check_for(messages[0]).on_refused(Outcome.NOT_APPLIED)
    connection.drain_events(timeout=PATIENCE_S)
    assert [one.cause for one in client.get((THEME, "a")).history] == ["shutdown"]


def test_a_removal_by_the_process_of_a_task_is_no_lost_connection(connection):
    message = receive(connection, 1)[0]
    assert check_for(message).why_not() is None
    until_sync(lambda: message.delivery.held.is_gone)
    with pytest.raises(TimeoutError):  # after an error, Celery would repeat its other tasks
        connection.drain_events(timeout=0.05)


def test_a_worker_that_exits_waits_for_a_task_that_only_it_may_have(connection, monkeypatch):
    senders = SimpleQueue()
    monkeypatch.setattr(
        "ritornello.celery.duplicate_check._send_again",
        lambda *_: senders.put(threading.current_thread()),
    )
    check = check_for(receive(connection, 1)[0])

    # A pool may call this from a daemon thread, and new threads inherit that.
    threading.Thread(target=check.on_refused, args=[Outcome.UNKNOWN], daemon=True).start()
    assert not senders.get(timeout=PATIENCE_S).daemon
