"""SIGTERM for a script inside `app.working()`."""

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.sdk.cli.programs import wait_for_line
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.live

SHOP = """
import asyncio, logging, os, signal, sys, time
import ritornello.sync

logging.basicConfig(level="INFO")
app = ritornello.sync.App(sys.argv[1])

def wait():
    os.write(1, b"begun\\n")
    os.read(0, 1)

@app.handler("mail", max_attempts=1)
def mail(session):
    wait()
    return ritornello.Finish(keep="1h")
"""
THREADS = """
@app.function(max_attempts=1)
def ship():
    app.step(wait)
    app.step(print, "too far")

with app.working():
    time.sleep(600)
"""
LOOP = """
@app.aio.function(max_attempts=1)
async def ship():
    await app.aio.step(wait)
    await app.aio.step(print, "too far")

async def main():
    async with app.aio.working():
        await asyncio.sleep(600)
asyncio.run(main())
"""


@pytest.fixture
def start(ritornello_server):
    def start_script(text):
        script = subprocess.Popen(  # noqa: S603 - our own text
            (sys.executable, "-uc", SHOP + text, ritornello_server.url),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        stack.enter_context(script)
        stack.callback(script.kill)
        return script

    with ExitStack() as stack:
        yield start_script


@pytest.mark.parametrize("text", [THREADS, LOOP], ids=["threads", "loop"])
def test_handlers_and_steps_finish_without_a_failure(start, ritornello_sync_client, text):
    client = ritornello_sync_client
    mail = client.new("mail", after=0)
    run = client.new("ship", b'{"function": "ship"}', after=0)
    script = start(text)
    wait_for_line(script, "begun")
    wait_for_line(script, "begun")
    script.terminate()
    wait_for_line(script, "SIGTERM")

    assert "too far" not in script.communicate(timeout=PATIENCE_S)[0]
    assert script.returncode == -signal.SIGTERM
    assert client.get(mail.id).phase == "done"
    view = client.get(run.id)
    assert [entry.cause for entry in view.history] == ["shutdown"]
    assert b"wait" in view.chunks[-1]


def test_a_second_signal_kills_at_once(start, ritornello_sync_client):
    mail = ritornello_sync_client.new("mail", after=0)
    script = start(THREADS)
    wait_for_line(script, "begun")
    until_sync(lambda: script.terminate() or script.poll() == -signal.SIGTERM)
    until_sync(lambda: ritornello_sync_client.get(mail.id).phase == "parked")


def test_the_script_ends_with_its_block_and_its_own_sessions_return(start, ritornello_sync_client):
    ritornello_sync_client.new("mail", after=0)
    script = start("""
import threading
begun = threading.Event()
wait = begun.set
with app.working():
    begun.wait()
    held = ritornello.sync.Client(sys.argv[1]).new("own", key="held")
    signal.raise_signal(signal.SIGTERM)
print("too far")
""")
    assert "too far" not in script.communicate(timeout=PATIENCE_S)[0]
    assert script.returncode == -signal.SIGTERM
    assert ritornello_sync_client.get(("own", "held")).phase != "active"


def test_a_kill_returns_the_sessions_of_a_client_that_connected_before_the_block(
    start, ritornello_sync_client
):
    client = ritornello_sync_client
    client.set_policy("own", lease_ms=600_000)
    client.new("mail", after=0)
    script = start("""
held = ritornello.sync.Client(sys.argv[1]).new("own", key="held")
with app.working():
    time.sleep(600)
""")
    wait_for_line(script, "begun")
    script.kill()
    until_sync(lambda: client.get(("own", "held")).phase != "active")


def test_a_replaced_watchdog_causes_no_resource_warning(start):
    script = start("""
import warnings
from ritornello.transport.core import process
warnings.simplefilter("always", ResourceWarning)
with app.working():
    while process.on_connected is None:
        time.sleep(0.01)
    process.on_connected = lambda *_: None  # as if another block had started at the same time
    signal.raise_signal(signal.SIGTERM)
""")
    assert "ResourceWarning" not in script.communicate(timeout=PATIENCE_S)[0]
    assert script.returncode == -signal.SIGTERM


def test_a_blocked_event_loop_does_not_keep_the_script_alive(start):
    script = start("""
ritornello.workers.sigterm.LIMIT_S = 0.1
async def main():
    async with app.aio.working():
        signal.raise_signal(signal.SIGTERM)
        time.sleep(600)
asyncio.run(main())
""")
    assert script.wait(PATIENCE_S) in {-signal.SIGTERM, 128 + signal.SIGTERM}


def test_forks_and_the_programs_own_handlers_are_not_affected(start):
    script = start("""
with app.working():
    for _ in range(5):
        child = os.fork()
        if not child:
            time.sleep(20)
            os._exit(0)
        os.kill(child, signal.SIGTERM)
        assert os.waitpid(child, 0)[1] == signal.SIGTERM
assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL

import faulthandler
# A handler in C. It can crash if it prints the stack of another running thread.
faulthandler.register(signal.SIGTERM, all_threads=False)
with app.working():
    signal.raise_signal(signal.SIGTERM)
faulthandler.unregister(signal.SIGTERM)

def handle(*arguments):
    print("own handler")
    if callable(former):
        former(*arguments)

with app.working():
    former = signal.signal(signal.SIGTERM, handle)
    signal.raise_signal(signal.SIGTERM)
with app.working():
    signal.raise_signal(signal.SIGTERM)
""")
    output, _ = script.communicate(timeout=PATIENCE_S)
    assert (script.returncode, output.count("own handler")) == (0, 2), output


def test_a_handler_that_is_set_inside_the_block_finds_the_default_action(start):
    script = start("""
def handle(number, frame):
    print("own handler")
    if callable(former):
        former(number, frame)
    else:
        sys.exit(7)

with app.working():
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        former = signal.signal(signal.SIGTERM, handle)
    signal.raise_signal(signal.SIGTERM)
""")
    output, _ = script.communicate(timeout=PATIENCE_S)
    assert (script.returncode, output.count("own handler")) == (7, 1), output
