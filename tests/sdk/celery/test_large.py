"""Tasks, commands and events that need more than one chunk."""

import uuid

import pytest
from kombu.exceptions import OperationalError

from tests.sdk.celery.receiving import THEME, receive
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.live

TEXT = "".join(f"{number:7}" for number in range(300_000))  # three chunks, which all differ


def test_the_largest_task_arrives_and_can_be_revoked(client, app):
    from celery.worker.state import revoked

    text = "x" * 12_560_000
    app.send_task("a", [text], task_id="largest", countdown=3600)
    assert client.theme(THEME).stored == 1
    app.control.revoke("largest")
    with app.connection() as connection:
        (message,) = receive(connection, 1)
    assert message.decode()[0] == [text]
    assert "largest" in revoked


@pytest.mark.parametrize("operation", ["new", "append", "txn"])
def test_a_lost_answer_doubles_no_part_of_a_task(ritornello_server, client, app, operation):
    ritornello_server.clock.freeze()
    app.send_task("small", task_id="a")
    with ritornello_server.faults.drop(of=operation) as fault:
        app.send_task("large", [TEXT], task_id="a")
        assert fault.is_over
    assert [(one.key, one.phase) for one in client.list(THEME)] == [
        ("a", "ready"),
        ("a/2", "ready"),
    ]
    with app.connection() as connection:
        small, large = receive(connection, 2)
    assert [small.decode()[0], large.decode()[0]] == [[], [TEXT]]
    assert not large.delivery_info["redelivered"]


def test_a_delayed_task_keeps_its_time(client, app):
    app.send_task("a", [TEXT], countdown=86_400)
    (task,) = client.list(THEME)
    assert (task.due_ms - task.created_ms) / 1000 == pytest.approx(86_400, abs=600)


def test_no_worker_gets_half_a_task(ritornello_server, client, app, caplog):
    ritornello_server.clock.freeze()
    app.send_task("first", countdown=60)
    with ritornello_server.faults.withhold(100, of="append"), pytest.raises(OperationalError):
        app.send_task("half", [TEXT], task_id="half", priority=0, timeout=2)
    assert client.get((THEME, "half")).phase == "stored"

    ritornello_server.clock.advance(120)
    with app.connection() as connection:
        assert connection.default_channel.basic_get("celery").headers["task"] == "first"
    until_sync(lambda: [one.group for one in client.list(THEME)] == ["first"])
    assert "half[half] is dropped: its sender stopped" in caplog.text


def test_a_large_command_outlasts_a_lost_answer(ritornello_server, app):
    commands = []
    with app.connection() as connection:
        node = app.control.mailbox.Node("worker")
        node.listen(connection.default_channel, lambda body, _: commands.append(body["arguments"]))
        with pytest.raises(OperationalError, match=r"was not stored.*16 MiB"):
            app.control.broadcast("note", {"text": TEXT * 7})
        with ritornello_server.faults.drop(of="publish") as fault:
            app.control.broadcast("note", {"text": TEXT})
            assert fault.is_over
        app.control.broadcast("note", {"text": "last"})
        while len(commands) < 2:
            connection.drain_events(timeout=PATIENCE_S)
    assert commands == [{"text": TEXT}, {"text": "last"}]


def test_an_event_that_is_too_large_takes_no_other_with_it(app, caplog):
    events = []
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, {"*": events.append})
        with receiver.Consumer() as (listening, _, _), app.events.default_dispatcher() as sender:
            sender.send("note-lost", text=TEXT * 7)
            sender.send("note-kept", text=TEXT)
            listening.drain_events(timeout=PATIENCE_S)
    assert [(one["type"], one["text"]) for one in events] == [("note-kept", TEXT)]
    assert "dropped 1 monitoring events" in caplog.text


def test_a_worker_with_many_revocations_starts_and_runs_a_large_chord(url, make_app, shop):
    from celery import chord
    from celery.utils.collections import LimitedSet
    from celery.worker.state import Persistent

    state = type("State", (), {"revoked": LimitedSet(), "merge_revoked": lambda _: None})
    state.revoked.update([str(uuid.uuid4()) for _ in range(25_000)])
    Persistent(state, str(shop.folder / "state")).save()

    settings = {"result_backend": f"db+sqlite:///{shop.folder}/results.db"}
    shop.start(url, "solo", worker_state_db="state", **settings)
    app = make_app(url, **settings)
    (reply,) = app.control.inspect(limit=1, timeout=PATIENCE_S).revoked().values()
    assert set(reply) == set(state.revoked)

    chord([app.signature("text", [10_000]) for _ in range(20)])(app.signature("measure"))
    shop.wait_for("200000 letters")
