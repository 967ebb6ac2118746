"""Format 1 of the broker for Celery: a binding, a revoked task, and the notice of that command."""

import json
from pathlib import Path

import pytest

from ritornello.front import run
from ritornello.verdicts import Finish
from tests.sdk.celery.conftest import broker_url, make_app  # noqa: F401 - a fixture
from tests.waiting import PATIENCE_S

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
        run(client.new(notice["theme"]).give(Finish(notice["data"], 600)))
        connection.drain_events(timeout=PATIENCE_S)
        assert commands[0]["arguments"]["task_id"] == "saved"
