"""The formats of the broker for Celery.

Format 1 has a binding, a revoked task, and the notice of that command. Format 2 has a large task
and a large notice.
"""

import json
from pathlib import Path

import pytest

from ritornello.sessions.bridge import run
from ritornello.verdicts import Finish
from tests.sdk.celery.conftest import broker_url, make_app  # noqa: F401 - a fixture
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live

SAVED = Path(__file__).with_name("celery-1.json")


def test_format_1(ritornello_server, ritornello_sync_client, make_app):  # noqa: F811
    from celery.worker.state import revoked  # noqa: PLC0415 - other tests do not need Celery

    client = ritornello_sync_client
    binding, notice, task = json.loads(SAVED.read_text("utf-8"))
    for one in (binding, task):
        session = client.new(one["theme"], one["data"], key=one["key"], after=0, priority=0)
        for name in one["messages"]:
            client.send(session.id, name)
    app = make_app(broker_url(ritornello_server.url) + "/shop")
    with app.connection() as connection:
        channel = connection.default_channel
        assert channel.basic_get("build:default").decode()[0] == ["Łódź"]
        assert "saved" in revoked

        connection.Producer().publish("routed", exchange="builds", routing_key="build.x")
        assert channel.basic_get("build:default").decode() == "routed"

        commands = []
        app.control.mailbox.Node("worker").listen(channel, lambda body, _: commands.append(body))
        run(client.new(notice["theme"])._give(Finish(notice["data"], 600)))  # noqa: SLF001
        connection.drain_events(timeout=PATIENCE_S)
        assert commands[0]["arguments"]["task_id"] == "saved"


def expanded(head: str, repeats: int, tail: str) -> bytes:
    """The sample leaves out the middle of each chunk, which repeats the Base64 of "xxx"."""
    return (head + "eHh4" * repeats + tail).encode()


def test_format_2(ritornello_server, ritornello_sync_client, make_app):  # noqa: F811
    client = ritornello_sync_client
    saved = json.loads(SAVED.with_name("celery-2.json").read_text("utf-8"))
    task, notice = saved["task"], saved["notice"]
    session = client.new(task["theme"], key=task["key"], after=0)
    for chunk in task["chunks"]:
        client.append(session.id, expanded(*chunk))

    app = make_app(broker_url(ritornello_server.url) + "/shop")
    with app.connection() as connection:
        channel = connection.default_channel
        assert channel.basic_get("celery").decode()[0] == ["x" * 900_000]

        commands = []
        app.control.mailbox.Node("worker").listen(channel, lambda body, _: commands.append(body))
        held = client.new(notice["theme"])
        for name, value in notice["values"].items():
            fields = {"op": "publish", "epoch": held.epoch, "name": name, "data": expanded(*value)}
            run(held._ask_about(fields))  # noqa: SLF001
        run(held._give(Finish(notice["result"], 600)))  # noqa: SLF001
        connection.drain_events(timeout=PATIENCE_S)
        assert commands[0]["arguments"] == {"text": "x" * 900_000}
