"""What an operator sees of Celery's tasks and queues."""

import pytest

from tests.sdk.cli.commands import Shell
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


def test_sessions_show_has_the_name_and_the_arguments(ritornello_server, client, app):
    app.send_task("mail.send", ["Łódź"], {"copies": 2}, task_id="mail")
    app.send_task("pay", ["4242" * 300_000], task_id="pay", argsrepr="(a card)")
    client.new(
        "celery.celery", '{"headers": {"task": "x"}, "properties": {}}', key="other", after=0
    )

    def details(key):
        return Shell(ritornello_server.url)("sessions", "show", f"celery.celery/{key}").rows[1:]

    assert details("mail") == [["mail.send", "['Łódź']", "{'copies': 2}"]]
    assert details("pay") == [["pay", "(a card)", "{}"]]
    assert details("other") == [["0", "44 B", '{"headers": {"task": "x"}, "properties": {}}']]


def test_a_queue_without_a_worker_gets_celerys_command(ritornello_server, client, app):
    app.send_task("a", queue="mail.bulk")
    app.send_task("a", queue="build:default")
    client.new("plain.mail", after=0)
    ritornello_server.clock.advance(120)
    until_sync(lambda: len(client.cluster().warnings) == 3)
    commands = {one.help.split("`")[-2] for one in client.cluster().warnings}
    celery = "celery -A APP worker -Q"
    assert commands == {f"{celery} mail.bulk", f"{celery} QUEUE", "ritornello run"}
