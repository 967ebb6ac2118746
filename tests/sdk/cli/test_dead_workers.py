"""Workers of `ritornello run --processes` that are killed: other workers continue their runs."""

import logging
import os
import signal

import pytest
import requests

import ritornello.sync
from ritornello.app.dead_workers import Loss, take_over
from ritornello.sync import Client
from ritornello_api.routes.sessions import listing
from tests.api.servers import Running
from tests.sdk.cli.commands import Shell
from tests.sdk.cli.programs import WITH_A_LOOP, WITH_THREADS, Program, wait_for_line
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.live


KILLED = "the worker was killed by SIGKILL, maybe because memory ran out"

# The run forks a child process, which outlives the worker and holds a session of its own.
WITH_A_CHILD = """
import os, time, ritornello.sync
app = ritornello.sync.App()

@app.function(name="run_{theme}")
def work(seconds: float) -> None:
    if os.fork() == 0:
        with ritornello.sync.Client(os.environ["SHOP_URL"]).new("child_{theme}") as session:
            print(os.getpid(), "is the child of", os.getppid(), "with", session.id, flush=True)
            time.sleep(seconds)
    time.sleep(seconds)
"""


@pytest.mark.parametrize("text", [WITH_A_LOOP, WITH_THREADS], ids=["loop", "threads"])
def test_another_worker_continues_at_once(program: Program, client: Client, text: str) -> None:
    program.write(text)
    with program.run("--processes", 2) as process:
        run = program.start("order-1", 60)
        first = int(wait_for_line(process, r"begun (\d+)")[1])
        os.kill(first, signal.SIGKILL)
        second = int(wait_for_line(process, r"begun (\d+)")[1])
        assert second != first
        (cause,) = client.get(run).history  # the lease has not expired
        assert (cause.cause, cause.reason, cause.times) == ("failed", KILLED, 1)

        # The run itself may be the reason why its workers die, so the next attempt is delayed.
        os.kill(second, signal.SIGKILL)
        until_sync(lambda: client.get(run).phase != "active")
        view = client.get(run)
    assert [(one.reason, one.times) for one in view.history] == [(KILLED, 2)]
    assert view.phase == "stored"
    assert view.due_ms is not None
    assert view.due_ms - view.updated_ms > 10_000


@pytest.mark.parametrize("options", [(), ("--processes", 2), ("--isolate",)], ids=str)
def test_a_dead_worker_no_longer_counts_as_live(program, client, shell, options):
    def workers():
        listed = requests.get(f"{shell.url}/v1/workers", timeout=PATIENCE_S).json()["workers"]
        return {worker["id"] for worker in listed if program.name in worker["functions"]}

    program.write(WITH_THREADS)
    with program.run(*options) as process:
        run = program.start("order-1", 0)
        pid = int(wait_for_line(process, r"begun (\d+)")[1])
        until_sync(lambda: client.get(run).phase == "done")
        before = workers()
        os.kill(pid, signal.SIGKILL)
        until_sync(lambda: len(before - workers()) == 1)


def test_sessions_of_living_processes_are_left_alone(
    program: Program, client: Client, monkeypatch: pytest.MonkeyPatch, shell: Shell
) -> None:
    monkeypatch.setenv("SHOP_URL", shell.url)
    program.write(WITH_A_CHILD)
    with program.run("--processes", 2) as process:
        program.start("order-1", 60)
        found = wait_for_line(process, r"(\d+) is the child of (\d+) with (\w+)")
        child, worker, held = found.groups()
        try:
            os.kill(int(worker), signal.SIGKILL)
            wait_for_line(process, "stored the sessions of a dead worker.*: 1$")
            view = client.get(held)
        finally:
            os.kill(int(child), signal.SIGKILL)
    assert (view.phase, view.epoch, view.history) == ("active", 1, ())


def test_after_a_refusal_the_sessions_wait_until_their_leases_expire(
    node: Running, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    others = tuple(one for one in listing._OPTIONS if one != "consumer")
    monkeypatch.setattr(listing, "_OPTIONS", others)
    with caplog.at_level(logging.WARNING, "ritornello"):
        take_over(ritornello.sync.App(node.url)._parts, Loss([f"node-1/1/1 {node.url}"], KILLED))
    assert "wait until their leases expire: bad_request" in caplog.text
