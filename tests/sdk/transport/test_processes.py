"""The client in programs that fork, or use gevent."""

import subprocess
import sys

import pytest

from ritornello.sync import Client
from tests.api.servers import Running
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live


QUIET = "-Wignore:This process:DeprecationWarning"  # about forks of processes with threads

# The clients are never closed, and one client is used in several event loops.
NEVER_CLOSED = """
import asyncio, multiprocessing, os, sys, threading
import ritornello
from ritornello.sync import Client

client, waiting = Client(sys.argv[1]), ritornello.Client(sys.argv[1])

def work(key):
    threads = [threading.Thread(target=client.new, args=(7,), kwargs={"after": 0}) for _ in "1234"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for _ in range(2):
        asyncio.run(waiting.new(7, after=0))
    return client.new(8, key=key)

held = work("parent")
child = os.fork()
if not child:
    held_too = work("child")
    sys.exit()
assert os.waitpid(child, 0)[1] == 0

def hold():
    global held
    held = client.new(8, key="multiprocessing")

child = multiprocessing.get_context("fork").Process(target=hold)
child.start()
child.join()
"""

# A client that is open during a fork still belongs to the parent.
# A client that is opened after the fork works in each process.
FORKS = """
import multiprocessing.util, os, sys
from ritornello.sync import Client

def fork(work):
    child = os.fork()
    if not child:
        work()
        sys.exit()
    return child

def work():
    with made:
        for _ in range(20):
            made.new(7).remove()
    for _ in range(2):
        with Client(sys.argv[1]) as another:
            another.theme(7)
    assert len(multiprocessing.util._finalizer_registry) == 1  # not one for each client

made = Client(sys.argv[1])
with Client(sys.argv[1]) as client:
    client.new(7).remove()
    children = [fork(lambda: None), fork(work), fork(work)]
    assert [os.waitpid(one, 0)[1] for one in children] == [0, 0, 0]
"""

# By default, uWSGI forks without Python's hooks.
UWSGI = """
import ctypes, os, sys
from ritornello.sync import Client

client = Client(sys.argv[1])
for _ in range(2):
    child = ctypes.PyDLL(None).fork()
    if not child:
        client.new(7, after=0)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0

import logging.handlers, types
log = logging.handlers.BufferingHandler(100)
logging.getLogger("ritornello").addHandler(log)
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: 0, masterpid=os.getpid, opt={})
assert client.theme(7).ready == 2
assert "set lazy-apps" in log.buffer[0].getMessage()
"""

# As under `gunicorn --preload -k gevent`, the patches come after the imports.
GEVENT = """
import sys, threading, warnings
from django.utils.asyncio import async_unsafe
from ritornello import Remove
from ritornello.sync import Client, Worker

client = Client(sys.argv[1])
import gevent.monkey
warnings.simplefilter("ignore", gevent.monkey.MonkeyPatchWarning)
gevent.monkey.patch_all()
query = async_unsafe(lambda: None)  # the check before each query of Django

jobs = [gevent.spawn(client.new, 7, after=0) for _ in range(5)]
gevent.joinall(jobs, raise_error=True)
assert threading.active_count() == 2, threading.enumerate()  # the client has opened once

with client:
    query()
    worker, seen = Worker(client, concurrency=2), []

    @worker.handler(7)
    def work(session):
        seen.append(session.id)
        if len(seen) == len(jobs):
            worker.stop()
        return Remove()

    worker.run()
    assert len(seen) == len(jobs)
    with Client(sys.argv[1]) as another:
        gevent.joinall([gevent.spawn(one.theme, 7) for one in (client, another)], raise_error=True)
    client.theme(7)
    query()
"""


@pytest.mark.parametrize("program", [FORKS, UWSGI, GEVENT], ids=["forks", "uwsgi", "gevent"])
def test_a_client_works_with_forks_and_gevent(sync_node: Running, program: str) -> None:
    run(sync_node, program)


def test_a_client_without_a_with_block_is_closed_at_exit(sync_node: Running) -> None:
    run(sync_node, NEVER_CLOSED)
    with Client(sync_node.url) as client:
        assert client.theme(7).ready == 12
        held = {view.key: (view.phase, view.history[-1].cause) for view in client.list(8)}
    assert held == dict.fromkeys(["parent", "child", "multiprocessing"], ("stored", "disconnected"))


def run(sync_node: Running, program: str) -> None:
    done = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, QUIET, "-c", program, sync_node.url],
        timeout=PATIENCE_S,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
