"""`ritornello run`: threads that hang, and the main thread with `--isolate`."""

import os
import signal
import time
from contextlib import contextmanager
from functools import cache
from subprocess import STDOUT

import pytest

import ritornello.sync
from ritornello.errors import RunParked
from tests.sdk.cli.commands import LONG_S
from tests.sdk.cli.programs import wait_for_line

pytestmark = pytest.mark.live

START = """
import asyncio, fcntl, os, signal, subprocess, time, ritornello.sync
from ritornello.cli.processes import serving

serving.BLOCKED_S = 0.1
serving.LONG_S = 300
app = ritornello.sync.App(options=ritornello.Options(close_s=1), errors="message")

def function(on=app, **options):
    return lambda call: on.function(name=call.__name__ + "_THEME", **options)(call)
"""
HANGS = """
folder = os.getcwd()
os.chdir("/")
lock = open(f"{folder}/lock", "w")
os.set_inheritable(lock.fileno(), True)  # like a connection of a C library
fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
imported = time.time()

@function(timeout=0.3, repeat_ms="1h")
def hang():
    time.sleep(300)

@function()
def patient():
    print("begun", flush=True)
    while not os.path.exists(f"{folder}/go"):
        time.sleep(0.05)
    return imported

@function()
def quick():
    return imported
"""
ON_A_LOOP = HANGS.replace(
    """@function(timeout=0.3, repeat_ms="1h")
def hang():
    time.sleep(300)""",
    """@function(app.aio, timeout=0.3, repeat_ms="1h")
async def hang():
    await app.aio.step(time.sleep, 300)""",
)
SIGNALS_ITS_THREAD = """
@function()
def impatient():
    print("begun", flush=True)
    while not os.path.exists("go"):
        time.sleep(0.05)
    time.sleep(1)  # the main thread begins to wait for this one
    signal.raise_signal(signal.SIGTERM)
    time.sleep(300)
"""
ALARMS = """
def ring(*_):
    raise TimeoutError

@function(max_attempts=1)
def alarmed():
    signal.signal(signal.SIGALRM, ring)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        time.sleep(300)
    except TimeoutError:
        return asyncio.run(asyncio.sleep(0, os.getpid()))

@function(max_attempts=1)
def careless():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    signal.alarm(300)
    raise ValueError("no paper")

@function(max_attempts=1)
def look():
    return [os.getpid(), signal.alarm(0), signal.getsignal(signal.SIGALRM) is signal.SIG_DFL]
"""
ASYNC = """
@function(app.aio, max_attempts=1)
async def look_async():
    signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    return await asyncio.sleep(0.01, os.getpid())
"""


@pytest.fixture
def start(shell, theme):
    app = ritornello.sync.App(shell.url)
    function = cache(lambda name: app.function(name=f"{name}_{theme}")(nothing))
    return lambda name: function(name).start()


def nothing():
    pass


@pytest.fixture
def worker(shell, theme, tmp_path):
    @contextmanager
    def run(text, *options):
        (tmp_path / "shop.py").write_text((START + text).replace("THEME", str(theme)))
        with shell.begin("run", "shop:app", *options, cwd=tmp_path, stderr=STDOUT) as process:
            try:
                yield process
            finally:
                process.terminate()
                process.wait(LONG_S)

    return run


def block_a_place(start, process):
    """With two places. Returns a run that is in progress."""
    patient = start("patient")
    wait_for_line(process, "begun")
    for _ in range(3):
        start("hang")
    wait_for_line(process, "this worker restarts after its current runs, to end 3 threads")
    return patient


@pytest.mark.parametrize(
    "text",
    [pytest.param(HANGS, id="def"), pytest.param(ON_A_LOOP, id="async")],
)
def test_a_blocked_worker_finishes_its_runs_and_restarts(worker, start, tmp_path, text):
    with worker(text, "--concurrency", 2) as process:
        patient = block_a_place(start, process)
        quick = start("quick")
        (tmp_path / "go").touch()
        assert patient.result(LONG_S) < quick.result(LONG_S)
        process.terminate()
        assert process.wait(LONG_S) == 0


def test_a_restart_waits_for_a_long_run_and_ends_subprocesses(worker, start, tmp_path):
    hangs = "subprocess.run(f'echo $$ >> {folder}/pids; exec timeout 300 sleep 300', shell=True)"
    text = "serving.LONG_S = 0\n" + HANGS.replace("time.sleep(300)", hangs)
    with worker(text, "--concurrency", 2, "--grace", 0) as process:
        patient = start("patient")
        wait_for_line(process, "begun")
        imported = time.time()
        for _ in range(3):
            start("hang")
        wait_for_line(process, "block 1 of")
        time.sleep(3)
        (tmp_path / "go").touch()
        assert patient.result(LONG_S) < imported
        wait_for_line(process, "this worker restarts")
        start("quick").result(LONG_S)
        for pid in (tmp_path / "pids").read_text().split():
            with pytest.raises(ProcessLookupError):
                os.kill(int(pid), 0)


def test_a_blocked_worker_of_several_restarts(worker, start):
    text = HANGS.replace("fcntl.flock", "# ")
    with worker(text, "--concurrency", 1, "--processes", 2, "--grace", 1) as process:
        for _ in range(4):
            start("hang")
        start("quick").result(LONG_S)
        wait_for_line(process, "this worker restarts")


def test_a_blocked_worker_that_is_told_to_stop_does_not_restart(worker, start, tmp_path):
    with worker(HANGS, "--concurrency", 2) as process:
        patient = block_a_place(start, process)
        process.send_signal(signal.SIGTERM)
        wait_for_line(process, "stopping")
        (tmp_path / "go").touch()
        patient.result(LONG_S)
        process.wait(LONG_S)


def test_a_stopping_worker_notices_a_signal_that_reaches_another_thread(worker, start, tmp_path):
    with worker(SIGNALS_ITS_THREAD, "--grace", 300) as process:
        start("impatient")
        wait_for_line(process, "begun")
        process.terminate()
        wait_for_line(process, "stopping")
        (tmp_path / "go").touch()
        assert process.wait(LONG_S) == 130


@pytest.mark.parametrize("more", [pytest.param("", id="def"), pytest.param(ASYNC, id="both")])
def test_an_isolated_run_can_use_signals_and_leaves_none_behind(worker, start, more):
    with worker(ALARMS + more, "--isolate") as process:
        pid = start("alarmed").result(LONG_S)
        with pytest.raises(RunParked, match="no paper"):
            start("careless").result(LONG_S)
        if more:
            assert start("look_async").result(LONG_S) == pid
        assert start("look").result(LONG_S) == [pid, 0, True]
        process.terminate()
        assert process.wait(LONG_S) == 0
