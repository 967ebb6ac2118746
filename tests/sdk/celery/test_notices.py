"""Commands and events are not lost without a word."""

import threading
from unittest.mock import AsyncMock

import pytest

from ritornello.errors import RitornelloError
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live


def listen(app, connection):
    """Play a worker. Returns the list that gets the names of its commands."""
    commands = []
    node = app.control.mailbox.Node("worker")
    node.listen(connection.default_channel, lambda body, _: commands.append(body["method"]))
    return commands


def test_commands_arrive_after_one_that_cannot_be_read(app, caplog):
    from ritornello.celery import notices

    with app.connection() as connection:
        commands = listen(app, connection)
        notices.send(connection.transport.broker, "celery.pidbox", {"properties": {}})
        app.control.broadcast("note")
        connection.drain_events(timeout=PATIENCE_S)
    assert commands == ["note"]
    assert "a message of celery.pidbox was missed" in caplog.text


def test_a_worker_that_can_no_longer_listen_connects_again(app, monkeypatch):
    refusal = AsyncMock(side_effect=RitornelloError("refused"))
    monkeypatch.setattr("ritornello.celery.notices.EventStream.read", refusal)
    with app.connection() as connection:
        listen(app, connection)
        with pytest.raises(connection.connection_errors, match=r"cannot listen to celery\.pidbox"):
            connection.drain_events(timeout=PATIENCE_S)


def test_an_ending_process_sends_its_events_and_counts_the_dropped(app, monkeypatch, caplog):
    from celery import signals

    from ritornello.celery import notices

    monkeypatch.setattr(notices, "_WAITING_MAX", 1)
    monkeypatch.setattr(notices, "_LAST_EVENTS_S", PATIENCE_S)
    with app.connection() as connection:
        broker = connection.connection.broker

    all_are_queued = threading.Event()
    broker.client._core.post(all_are_queued.wait, PATIENCE_S)
    for _ in range(3):
        notices.send_soon(broker, "celeryev", {})
    all_are_queued.set()

    signals.worker_process_shutdown.send(None)
    assert len(list(broker.client.list(broker.notices_theme("celeryev"), phase="done"))) == 1
    assert "dropped 2 monitoring events: the buffer was full" in caplog.text
