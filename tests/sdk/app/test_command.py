"""`ritornello run` treats handlers and functions alike."""

import json
import os
import re
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from ritornello.testing.ports import free_ports
from tests.sdk.app.kinds import KINDS, THEME, lose_worker, start
from tests.sdk.cli.commands import LONG_S, Shell
from tests.sdk.cli.probes import wait_for as wait_for_probe
from tests.sdk.cli.programs import press_ctrl_c, wait_for_line
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

PROGRAM = """
import logging, os, sys, time
import ritornello
sys.path.append({root!r})
from tests.sdk.app.kinds import Kind

app = ritornello.App()
kind = {kind!r}

def work(key):
    logging.info("begun in %d", os.getpid())
    if key == "poison":
        time.sleep(0.3)
        os.kill(os.getpid(), 9)
    if key == "blocks":
        time.sleep(600)
    return {{"quick": 0, "long": 600}}.get(key, 0.5)

kind.define(app, work, **{options!r})
"""

# These tests are about the parent process, which does not know the style of its workers.
without_a_loop = pytest.mark.parametrize("kind", KINDS[::2], ids=str)


@pytest.fixture
def client(ritornello_sync_client):
    return ritornello_sync_client


@pytest.fixture
def run(kind, ritornello_server, tmp_path):
    @contextmanager
    def run(*flags, more="", **options):
        text = PROGRAM.format(root=str(Path(__file__).parents[3]), kind=kind, options=options)
        (tmp_path / "shop.py").write_text(text + more)
        shell = Shell(ritornello_server.url)
        with shell.begin("run", "shop", *flags, cwd=tmp_path, stderr=subprocess.STDOUT) as process:
            yield process

    return run


def test_a_stop_lets_work_finish_and_returns_the_rest(run, client, kind, ritornello_server):
    (port,) = free_ports(1)
    with run("--health-bind", f"127.0.0.1:{port}") as process:
        wait_for_probe(port, "/readyz", "200")
        jobs = {}
        for key in ("long", "short"):
            jobs[key] = start(client, key)
            wait_for_line(process, rf"^INFO \[{kind.noun} {key} of job.*\] begun")

        with urlopen(f"{ritornello_server.url}/v1/workers") as response:  # noqa: S310 - our server
            (worker,) = json.load(response)["workers"]
        assert (worker["themes"], worker["name"]) == ([THEME], client.get(jobs["long"]).worker)

        process.terminate()
        wait_for_line(process, f"stopping: no new {kind.noun}s")
        wait_for_probe(port, "/readyz", "503")
        assert client.get(jobs["short"], wait=50).phase == "done"
        press_ctrl_c(process)
        output = process.communicate(timeout=LONG_S)[0]

    assert process.returncode == 130
    assert f"unfinished {kind.noun}s, returned for other workers: 1" in output
    assert not (kind.is_handler and re.search(r"\b(runs|steps?|functions?)\b", output))
    view = client.get(jobs["long"])
    assert (view.phase, view.attempts) == ("ready", 0)


INTERRUPTED_HANDLER = """
import asyncio

@app.handler("nap", max_attempts=1)
async def nap(session):
    logging.info("napping")
    if session.key == "raises":
        raise asyncio.CancelledError
    await asyncio.sleep(600)
"""


@pytest.mark.parametrize("kind", KINDS[:1], ids=str)
@pytest.mark.parametrize("key", ["cancelled", "raises"])
def test_an_earlier_cancelled_error_does_not_fail_a_clean_stop(run, client, key):
    with run(more=INTERRUPTED_HANDLER) as process:
        job = client.new("nap", key=key, after=0).id
        wait_for_line(process, "napping")
        if key == "cancelled":
            client.cancel(job)
        until_sync(lambda: not client.theme("nap").active)
        process.terminate()
        output = process.communicate(timeout=LONG_S)[0]

    assert process.returncode == 0
    assert "unfinished" not in output


def test_the_work_of_a_killed_worker_is_due_at_once(run, client, ritornello_server):
    ritornello_server.clock.freeze()  # no lease expires
    job = start(client, "long")
    with run() as process:
        wait_for_line(process, "begun")
        process.kill()
        until_sync(lambda: client.get(job).phase == "ready")
    assert [end.reason for end in client.get(job).history] == ["the worker's process died"]


@without_a_loop
@pytest.mark.parametrize("attempts", [2, 3])
def test_poison_parks_only_itself(run, client, attempts):
    client.set_policy(THEME, repeat_ms=0)
    keys = ["a", "poison", "b"]
    jobs = [start(client, key) for key in keys]

    def phases():
        return [client.get(job).phase for job in jobs]

    def is_over():
        return {*phases()} <= {"done", "parked"}

    while not is_over():
        with run(max_attempts=attempts) as process:
            until_sync(lambda: process.poll() is not None or is_over())
        until_sync(lambda: "active" not in phases())
    assert phases() == ["done", "parked", "done"]


@without_a_loop
def test_suspects_spread_to_an_idle_worker(run, client):
    for key in ("long", "blocks"):
        start(client, key)
    lose_worker(client, 2)

    with run(max_attempts=2) as busy:
        wait_for_line(busy, "begun")
        until_sync(lambda: client.theme(THEME).stored == 1)
        with run(max_attempts=2) as idle:
            wait_for_line(idle, "begun")


@pytest.mark.parametrize("kind", KINDS[:1], ids=str)
def test_isolation_overrides_the_concurrency_of_a_handler(run, client):
    ids = [start(client, key) for key in ("first", "second")]
    with run("--isolate", concurrency=5):
        ended = [client.get(id, wait=50) for id in ids]
    # A second session beside the first would have been returned.
    causes = {entry.cause for view in ended for entry in view.history}
    assert ([view.phase for view in ended], "shutdown" in causes) == (["done", "done"], False)


def test_isolation_kills_work_that_blocks(run, client, kind):
    blocks = start(client, "blocks")
    quick = start(client, "quick")
    with run("--isolate", max_attempts=1, timeout=1) as process:
        wait_for_line(process, f"killed {kind.noun} blocks of job: not done within 1 s")
        assert client.get(blocks, wait=50).phase == "parked"
        assert client.get(quick, wait=50).phase == "done"
        process.terminate()
        wait_for_line(process, f"stopping: no new {kind.noun}s")
        assert process.wait(LONG_S) == 0


@without_a_loop
def test_another_process_continues(run, client, ritornello_server):
    ritornello_server.clock.freeze()
    start(client, "long")
    with run("--processes", 2, "--grace", 0) as process:
        first = int(wait_for_line(process, r"begun in (\d+)")[1])
        os.kill(first, signal.SIGKILL)
        assert int(wait_for_line(process, r"begun in (\d+)")[1]) != first
        process.terminate()
        assert process.wait(LONG_S) == 130


@without_a_loop
def test_a_worker_takes_only_its_theme_and_reloads(run, client, tmp_path):
    other = start(client, "quick", "other")
    start(client, "long")
    more = "kind.define(app, work, name='other')"
    with run("--theme", THEME, "--reload", more=more) as process:
        wait_for_line(process, "begun")
        wait_for_line(process, "have no live worker: start one with --(theme|function) other$")
        file = tmp_path / "shop.py"
        file.write_text(file.read_text().replace("begun", "changed code"))
        wait_for_line(process, "long of job.*changed code")
        assert client.get(other).attempts == 0


# A worker of `replaced` appears after the first check.
REPLACED_MEANWHILE = """
from ritornello.cli.processes import work_selection
kind.define(app, work, name="replaced")
kind.define(app, work, name="untaken")
work_selection._OTHERS_S = 0
checks = []

async def listed(self, path, *_):
    checks.append(path)
    if path == "/v1/workers" and checks.count(path) > 1:
        yield b'{"themes": ["replaced"]}'

work_selection.Routes = type("Routes", (work_selection.Routes,), {"listed": listed})
"""


@pytest.mark.parametrize("kind", KINDS[:1], ids=str)
def test_a_worker_that_is_being_replaced_is_not_reported_as_missing(run):
    with run("--theme", THEME, more=REPLACED_MEANWHILE) as process:
        assert wait_for_line(process, "no live worker: start one with (.*)")[1] == "--theme untaken"
