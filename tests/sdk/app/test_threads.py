"""What an app does with the threads of its process."""

import subprocess
import sys

import pytest

import ritornello.sync
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live

PROGRAM = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
before = threading.Thread.start, ThreadPoolExecutor.submit

import ritornello.sync
app = ritornello.sync.App(sys.argv[1])

@app.handler("mail", timeout=60)
def send(session):
    return ritornello.Finish(b"sent", keep=60)

if sys.argv[2] == "True":
    app.function(name="ship")(lambda: None)

with app.working():
    app.client().get(app.client().new("mail", after=0).id, wait=50)
    print(before[0] is not threading.Thread.start, before[1] is not ThreadPoolExecutor.submit)
"""


@pytest.mark.parametrize("has_function", [False, True])
def test_handlers_leave_threads_and_pools_alone(ritornello_server, has_function):
    command = sys.executable, "-c", PROGRAM, ritornello_server.url, str(has_function)
    output = subprocess.check_output(command, text=True, timeout=PATIENCE_S)  # noqa: S603 - our own
    assert output == f"{has_function} {has_function}\n"


def test_threads_that_first_use_an_app_together_share_its_client(ritornello_server, monkeypatch):
    app = ritornello.sync.App(ritornello_server.url)
    new_client = app._parts.new_client
    clients = []

    def overtaken():
        monkeypatch.undo()
        clients.append(app._parts.sync.client)  # as the thread of `working()` may do
        return new_client()

    monkeypatch.setattr(app._parts, "new_client", overtaken)
    assert [app._parts.sync.client] == clients
