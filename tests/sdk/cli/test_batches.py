"""`ritornello run` with batch handlers, and with `--prefetch`."""

import json
import subprocess
from contextlib import contextmanager
from urllib.request import urlopen

import pytest

from ritornello.testing.ports import free_ports
from tests.sdk.cli.commands import LONG_S, Shell
from tests.sdk.cli.probes import wait_for as wait_for_probe
from tests.sdk.cli.programs import press_ctrl_c, wait_for_line
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

START = """
import asyncio, gc, logging, os, subprocess, time
import ritornello
from ritornello import Remove
from ritornello.cli.processes import health, serving

app = ritornello.App(options=ritornello.Options(close_s=CLOSE_S))
"""
HANDLERS = {
    "async": """
@app.handler("events", "clicks", batch=3, linger="1h", **OPTIONS)
async def insert(sessions):
    logging.info("begun")
    while not os.path.exists("go"):
        await asyncio.sleep(0.01)
    return Remove()
""",
    "sync": """
@app.sync.handler("events", "clicks", batch=3, linger="1h", **OPTIONS)
def insert(sessions):
    logging.info("begun")
    while not os.path.exists("go"):
        time.sleep(0.01)
    return Remove()
""",
}
HANDLERS["blocking"] = HANDLERS["async"].replace("await asyncio.sleep", "time.sleep")
SINGLE = """
@app.handler("mail")
async def mail(session):
    logging.info("begun with %d spare", session._core_held.consumer.prefetch is not None)
    logging.info("threshold %d", gc.get_threshold()[0])
    await asyncio.sleep(float(session.key))
    return Remove()
"""

both_styles = pytest.mark.parametrize("style", ["async", "sync"])


@pytest.fixture
def client(ritornello_sync_client):
    return ritornello_sync_client


@pytest.fixture
def run(ritornello_server, tmp_path):
    @contextmanager
    def run(text, *flags, close_s=20, **options):
        text = (START + text).replace("OPTIONS", repr(options)).replace("CLOSE_S", str(close_s))
        (tmp_path / "shop.py").write_text(text)
        shell = Shell(ritornello_server.url)
        with shell.begin("run", "shop", *flags, cwd=tmp_path, stderr=subprocess.STDOUT) as process:
            yield process

    return run


def fill(client, count, theme="events"):
    with client.txn() as txn:
        for _ in range(count):
            txn.new(theme, "x", after=0)


def states(client, *themes):
    return [(view.phase, view.attempts) for theme in themes for view in client.list(theme)]


@pytest.mark.parametrize("processes", [1, 2])
def test_prefetch_reaches_the_worker_and_the_garbage_collector(run, client, processes):
    client.new("mail", key="0", after=0)
    with run(SINGLE, "--prefetch", 90, "--processes", processes) as process:
        assert wait_for_line(process, r"begun with (\d) spare")[1] == "1"
        wait_for_line(process, "threshold 10000")
        process.terminate()
        assert process.wait(LONG_S) == 0


@pytest.mark.parametrize(
    ("text", "flags", "message"),
    [
        (SINGLE, ["--prefetch", 5], "remove --prefetch or --isolate"),
        (HANDLERS["sync"], [], "cannot run the batch handler of events, clicks"),
    ],
    ids=["prefetch", "batch"],
)
def test_isolate_is_refused(run, text, flags, message):
    with run(text, "--isolate", *flags) as process:
        assert message in process.communicate(timeout=LONG_S)[0]
    assert process.returncode == 2


@both_styles
def test_a_worker_with_only_batches_is_ready_and_lets_them_finish(run, client, style, tmp_path):
    (port,) = free_ports(1)
    with run(HANDLERS[style], "--health-bind", f"127.0.0.1:{port}") as process:
        wait_for_line(process, r"handles events \(batches of 3\), clicks \(batches of 3\);")
        wait_for_probe(port, "/readyz", "200")
        wait_for_probe(port, "/livez", "200")
        fill(client, 4)
        wait_for_line(process, r"^INFO \[a batch of 3 sessions of events\] begun")

        process.terminate()
        wait_for_line(process, r"waiting up to 30 s for a batch of 3 sessions of events \(for ")
        until_sync(lambda: ("ready", 0) in states(client, "events"))
        (tmp_path / "go").touch()
        assert process.wait(LONG_S) == 0
    assert states(client, "events") == [("ready", 0)]


@pytest.mark.parametrize("style", HANDLERS)
@pytest.mark.parametrize("grace_s", [0, 600], ids=["grace", "second signal"])
def test_unfinished_sessions_are_returned_and_counted(run, client, style, grace_s):
    fill(client, 4)
    close_s = 3 if style == "blocking" else 20
    with run(HANDLERS[style], "--grace", grace_s, close_s=close_s) as process:
        wait_for_line(process, "begun")
        process.terminate()
        if grace_s:
            wait_for_line(process, "waiting up to")
            press_ctrl_c(process)
        output = process.communicate(timeout=LONG_S)[0]

    assert "unfinished sessions, returned for other workers: 3" in output
    assert ("exiting without waiting" in output) == (style == "blocking")
    assert process.returncode == 130
    assert states(client, "events") == [("ready", 0)] * 4


@both_styles
def test_a_second_signal_ends_the_wait_for_all_kinds_of_handlers(run, client, style):
    fill(client, 3)
    client.new("mail", key="600", after=0)
    with run(HANDLERS[style] + SINGLE, "--grace", 600) as process:
        for _ in range(2):
            wait_for_line(process, "begun")
        process.terminate()
        wait_for_line(process, "waiting up to")
        press_ctrl_c(process)
        output = process.communicate(timeout=LONG_S)[0]
    assert "returned for other workers: 4" in output
    assert "exiting without waiting" not in output
    assert states(client, "events", "mail") == [("ready", 0)] * 4


def test_all_sessions_of_a_killed_worker_are_due_at_once(run, client, ritornello_server):
    ritornello_server.clock.freeze()  # no lease expires
    themes = "events", "clicks", "mail"
    fill(client, 4)
    fill(client, 3, "clicks")
    client.new("mail", key="600", after=0)
    with run(HANDLERS["async"] + SINGLE) as process:
        until_sync(lambda: states(client, *themes) == [("active", 1)] * 8)
        process.kill()
        until_sync(lambda: states(client, *themes) == [("ready", 1)] * 8)


def test_hung_batches_restart_the_worker(run, client):
    fill(client, 6)
    text = HANDLERS["sync"] + "serving.BLOCKED_S = 0.1"
    with run(text, "--concurrency", 1, close_s=1, timeout=0.2, repeat_ms="1h") as process:
        wait_for_line(process, "restarts after its current sessions, to end 2 threads")
        wait_for_line(process, "handles events")


def test_a_batch_that_blocks_the_loop_beyond_its_timeout_fails_the_probe(run, client):
    (port,) = free_ports(1)
    fill(client, 3)
    text = HANDLERS["blocking"] + "health.STUCK_S = 0.1"
    with run(text, "--health-bind", f"127.0.0.1:{port}", timeout=0.2):
        wait_for_probe(port, "/livez", "503", "all handlers hang")


def test_the_working_directory_is_restored_between_batches(run, client):
    text = """
@app.sync.handler("events", batch=1)
def insert(sessions):
    os.chdir("/")
    return Remove()
"""
    fill(client, 2)
    with run(text, "--concurrency", 1) as process:
        wait_for_line(process, "a session changed the working directory")


@pytest.mark.parametrize("others", ["", SINGLE], ids=["alone", "beside a handler"])
def test_a_worker_is_full_while_all_calls_of_a_batch_handler_are_busy(
    run, client, ritornello_server, tmp_path, others
):
    def load():
        with urlopen(f"{ritornello_server.url}/v1/workers") as response:  # noqa: S310 - our server
            return [(view["active"], view["slots"]) for view in json.load(response)["workers"]]

    renews_often = """
from ritornello.app.registration.presence import Presence
Presence._renew_s = property(lambda _: 0.05, lambda *_: None)
"""
    with run(HANDLERS["async"] + others + renews_often, "--concurrency", 2):
        until_sync(lambda: load() == [(0, 2)])
        fill(client, 3)
        until_sync(lambda: load() == [(1, 2)])
        fill(client, 9)
        until_sync(lambda: load() == [(2, 2)])
        (tmp_path / "go").touch()
        until_sync(lambda: load() == [(0, 2)])
