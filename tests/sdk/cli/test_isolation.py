"""`ritornello run`: workers that choose their functions, and limits that stop a run."""

import fcntl
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import STDOUT, Popen

import msgspec
import pytest

from ritornello import SessionView
from ritornello.sync import Client
from tests.sdk.cli.commands import LONG_S, Shell
from tests.sdk.cli.programs import press_ctrl_c, wait_for_line

pytestmark = pytest.mark.live

ENDED = {"done", "parked"}
PROGRAM = """
import ctypes, fcntl, os, subprocess, time, ritornello.sync
app = ritornello.sync.App()

def function(on=app, **options):
    return lambda call: on.function(name=call.__name__ + "_THEME", **options)(call)

def say(text):
    os.write(1, f"{text} {os.getpid()}\\n".encode())

def block(how, seconds):
    # The subprocess shares the lock. So the lock is free only when both processes have ended.
    with open("lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            say("overlap")
        command = ["timeout", "99", "sleep", str(seconds)]  # makes its own process group
        with subprocess.Popen(command, pass_fds=[lock.fileno()]):
            say("begun")
            ctypes.PyDLL(None).sleep(seconds) if how == "gil" else time.sleep(seconds)
    say("effect")

@function(timeout=1, max_attempts=2, repeat_ms=1)
def limited(how, seconds):
    block(how, seconds)

@function(app.aio, max_attempts=1)
async def step_limited(how, seconds):
    async def ask():
        block(how, seconds)
    await app.aio.step.options(timeout=0.5)(ask)

@function(max_attempts=1, repeat_ms='1h')
def def_limited(how, seconds):
    app.step.options(timeout=0.5)(say, "in time")
    time.sleep(0.7)
    app.step.options(timeout=0.5)(block, how, seconds)

@function(app.aio, max_attempts=1)
async def thread_limited(how, seconds):
    await app.aio.step.options(timeout=0.5, thread=True)(block, how, seconds)

@function(app.aio, timeout=0.5)
async def quick():
    return os.getpid()

@function()
def slow(how, seconds):
    app.step(block, how, seconds)
    return os.getpid()

@function()
def undoing(how, seconds):
    try:
        app.step(block, how, seconds)
        app.sleep("1h")
    except ritornello.Cancelled:
        app.step(say, "undone")
        raise

@function(max_attempts=3, repeat_ms=1)
def batch(is_poison):
    time.sleep(0.05 if is_poison else 0.4)
    if is_poison:
        os.kill(os.getpid(), 9)

@function()
def leave_behind():
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with open("lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        how = {"process_group": 0, "pass_fds": [lock.fileno()], **quiet}
        return app.step(lambda: subprocess.Popen(["sleep", "99"], **how).pid)

@function()
def report():
    say("report")
    time.sleep(60)
"""


class Shop:
    """The program above, with names of its own for each test."""

    def __init__(self, shell: Shell, client: Client, theme: int, folder: Path) -> None:
        self._shell, self._client, self._theme, self.folder = shell, client, theme, folder
        (folder / "shop.py").write_text(PROGRAM.replace("THEME", str(theme)))

    def name(self, function: str) -> str:
        return f"{function}_{self._theme}"

    def start(self, function: str, *args: object) -> str:
        call = msgspec.json.encode({"function": self.name(function), "args": args})
        return self._client.new(self.name(function), call, after=0).id

    @contextmanager
    def run(self, *options: object) -> Iterator[Popen[str]]:
        how = {"cwd": self.folder, "stderr": STDOUT}
        with self._shell.begin("run", "shop:app", *options, **how) as process:
            try:
                yield process
            finally:
                process.terminate()
                press_ctrl_c(process)
                process.wait(LONG_S)

    def when(self, run: str, is_so: Callable[[SessionView], object]) -> SessionView:
        end_s = time.monotonic() + LONG_S
        while not is_so(view := self._client.get(run)):
            assert time.monotonic() < end_s, view
            time.sleep(0.05)
        return view

    def ended(self, run: str) -> SessionView:
        return self.when(run, lambda view: view.phase in ENDED)

    @property
    def is_quiet(self) -> bool:
        """Whether the last call of `block` has ended, and so has its subprocess."""
        with (self.folder / "lock").open() as lock:
            for _ in range(40):
                with suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    return True
                time.sleep(0.05)
        return False


@pytest.fixture
def shop(shell: Shell, client: Client, theme: int, tmp_path: Path) -> Shop:
    return Shop(shell, client, theme, tmp_path)


def rest_of(process: Popen[str]) -> str:
    process.terminate()
    assert process.stdout is not None
    return process.stdout.read()


SUSPENDABLE = """
import os, time
clock = time.clock_gettime
time.clock_gettime = lambda number: clock(number) + 3600 * (
    number != getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC) and os.path.exists("woken")
)
"""


def test_a_kill_after_a_suspend_is_no_failure(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    (shop.folder / "sitecustomize.py").write_text(SUSPENDABLE)
    monkeypatch.setenv("PYTHONPATH", str(shop.folder), prepend=os.pathsep)
    with shop.run("--isolate") as process:
        wait_for_line(process, "shop:app runs")

        # The parent process learns of the run only after the suspend.
        process.send_signal(signal.SIGSTOP)
        try:
            run = shop.start("slow", "gil", 60)
            wait_for_line(process, "begun.*")
            (shop.folder / "woken").touch()
        finally:
            process.send_signal(signal.SIGCONT)
        assert wait_for_line(process, ".*killed run.*")[0].endswith("its machine was suspended")
        assert shop.when(run, lambda view: view.history).history[0].cause == "shutdown"


# Choosing


def test_an_urgent_function_has_a_worker_of_its_own(shop: Shop, shell: Shell) -> None:
    reports = [shop.start("report") for _ in range(10)]
    urgent = shop.start("quick")
    with shop.run("--function", f"{shop.name('quick')}, {shop.name('slow')}") as process:
        assert shop.ended(urgent).phase == "done"
        assert {shop.when(one, bool).epoch for one in reports} == {0}
        declared = {row[0] for row in shell.good("functions").rows}
        assert declared & {shop.name("slow"), shop.name("report")} == {shop.name("slow")}
        untaken = wait_for_line(process, "WARNING some runs have no live worker.*")[0]
    assert f"--function {shop.name('report')}" in untaken
    assert shop.name("slow") not in untaken


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--isolate", "--function", "repot"), "no function 'repot'; its functions are batch_"),
        (("--queue", "mail"), "no queue 'mail'; it has none, so use --function"),
        (("--isolate", "--concurrency", 4), "use --processes instead of --concurrency"),
        (("--max-runs", 4), "--max-runs needs --isolate"),
    ],
)
def test_mistakes_are_refused(shop: Shop, options: tuple[object, ...], message: str) -> None:
    with shop.run(*options) as process:
        wait_for_line(process, message)
        assert process.wait(LONG_S) == 2


# Limits


def test_a_run_over_its_limit_is_killed_before_its_next_attempt(shop: Shop) -> None:
    run = shop.start("limited", "gil", 20)
    with shop.run("--isolate", "--processes", 2) as process:
        view = shop.ended(run)
        assert shop.is_quiet
        output = rest_of(process)
    assert (view.history[0].reason, view.history[0].times) == ("not done within 1 s", 2)
    assert re.findall("^(begun|overlap|effect)", output, re.MULTILINE) == ["begun", "begun"]
    assert output.count(f"killed run {run} of {shop.name('limited')}: not done within 1 s") == 2
    assert output.count("killed the process groups") == 2
    assert not re.search("memory|restarting|session", output)


@pytest.mark.parametrize("function", ["step_limited", "def_limited", "thread_limited"])
def test_a_step_that_blocks_beyond_its_own_timeout_is_killed(shop: Shop, function: str) -> None:
    run = shop.start(function, "gil", 20)
    with shop.run("--isolate"):
        view = shop.when(run, lambda view: view.history)
        assert shop.is_quiet
    assert re.search("(ask|block) was not done within 0.5 s$", view.history[0].reason)


@pytest.mark.parametrize(
    ("function", "caller"),
    [
        ("limited", "    block(how, seconds)"),
        ("step_limited", "        block(how, seconds)"),
        ("def_limited", "    app.step.options(timeout=0.5)(b"),
        ("thread_limited", "    await app.aio.step.options(timeout=0.5,"),
    ],
)
def test_a_killed_run_says_where_it_hung(shop: Shop, function: str, caller: str) -> None:
    lines = [*enumerate(PROGRAM.splitlines(), 1)]
    sleeps = next(number for number, line in lines if "else time.sleep(seconds)" in line)
    calls = next(number for number, line in lines if line.startswith(caller))
    run = shop.start(function, "sleep", 20)
    with shop.run("--isolate") as process:
        reason = shop.when(run, lambda view: view.history).history[0].reason
        output = rest_of(process)
    assert f" s at shop.py:{sleeps}, from shop.py:{calls}" in reason
    assert f'shop.py", line {sleeps}, in block' in output


def test_the_limit_of_a_run_does_not_count_for_the_next_one(shop: Shop) -> None:
    with shop.run("--isolate", "--max-runs", 2) as process:
        calls = [("quick",), ("slow", "gil", 1), ("quick",)]
        views = [shop.ended(shop.start(*one)) for one in calls]
        output = rest_of(process)
        assert process.wait(LONG_S) == 0
    first, second, third = (one.chunks[0] for one in views)
    assert first == second != third  # the ids of their processes
    assert not [one for view in views for one in view.history if one.cause == "failed"]
    assert not re.search("killed|restarting", output)


@pytest.mark.parametrize("how", ["sleep", "gil"])
def test_a_cancelled_run_is_killed(shop: Shop, shell: Shell, how: str) -> None:
    run = shop.start("slow", how, 20)
    with shop.run("--isolate") as process:
        wait_for_line(process, "begun")
        shell.good("runs", "cancel", run, "--force")
        wait_for_line(process, f"killed run {run} of .*: it was cancelled")
        assert shop.is_quiet
        assert shop.ended(shop.start("quick")).phase == "done"


def test_a_cancelled_run_without_force_is_not_killed(shop: Shop, shell: Shell) -> None:
    run = shop.start("undoing", "gil", 3)
    with shop.run("--isolate") as process:
        worker = wait_for_line(process, r"begun (\d+)")[1]
        shell.good("runs", "cancel", run)
        assert wait_for_line(process, r"killed|undone \d+")[0] == f"undone {worker}"


def test_a_blocked_run_is_killed_before_its_lease_ends(shop: Shop, shell: Shell) -> None:
    shell.good("themes", "policy", shop.name("slow"), "lease_ms=2s")
    run = shop.start("slow", "gil", 20)
    with shop.run("--isolate") as process:
        wait_for_line(process, f"killed run {run} of .*: its lease has ended")
        assert shop.is_quiet


@pytest.mark.parametrize(("how", "signals"), [("gil", 1), ("sleep", 2)])
def test_a_worker_that_stops_kills_its_run_and_returns_it(
    shop: Shop, how: str, signals: int
) -> None:
    run = shop.start("slow", how, 20)
    with shop.run("--isolate", "--grace", 0.5 if signals == 1 else 30) as process:
        wait_for_line(process, "begun")
        for _ in range(signals):
            press_ctrl_c(process)
        assert process.wait(LONG_S) == 130
    view = shop.when(run, bool)
    assert (view.phase, view.attempts, view.history[0].cause) == ("ready", 0, "shutdown")
    assert shop.is_quiet


def test_subprocesses_end_with_a_worker_that_dies(shop: Shop) -> None:
    run = shop.start("slow", "sleep", 20)
    with shop.run("--isolate") as process:
        os.kill(int(wait_for_line(process, r"begun (\d+)")[1]), signal.SIGKILL)
        assert wait_for_line(process, "begun|overlap")[0] == "begun"
        assert shop.when(run, bool).history[0].reason.startswith("the worker was killed by SIGKILL")


def test_a_process_group_of_a_finished_run_outlives_its_workers(shop: Shop) -> None:
    with shop.run("--isolate", "--max-runs", 1):
        subprocess_id = int(shop.ended(shop.start("leave_behind")).chunks[0])
        shop.ended(shop.start("quick"))  # the first process has ended
    assert not shop.is_quiet
    os.kill(subprocess_id, signal.SIGKILL)


def test_limits_hold_without_the_parent(shop: Shop) -> None:
    shop.start("limited", "sleep", 20)
    with shop.run("--isolate") as process:
        wait_for_line(process, "begun")
        process.kill()
        assert "effect" not in rest_of(process)


def test_a_limit_that_cannot_stop_its_run_says_so(shop: Shop) -> None:
    run = shop.start("limited", "sleep", 3)
    with shop.run("--concurrency", 1) as process:
        found = wait_for_line(process, "effect|WARNING run .*")[0]
    assert re.search(f"run {run} of .* cannot be stopped.* --isolate", found)


def test_a_timeout_that_could_not_stop_its_step_says_so(shop: Shop) -> None:
    shop.start("step_limited", "sleep", 2)
    with shop.run() as process:
        wait_for_line(process, "WARNING .*ask.* kept running after its timeout. Use --isolate")


# Runs that kill their process


def test_a_poisonous_run_parks_only_itself(shop: Shop) -> None:
    runs = [shop.start("batch", number == 3) for number in range(7)]
    phases = ["ready"]
    while set(phases) - ENDED:
        with shop.run("--function", shop.name("batch")) as process:  # as a supervisor would
            while process.poll() is None and set(phases) - ENDED:
                time.sleep(0.05)
                phases = [shop.when(one, bool).phase for one in runs]
    assert phases == ["done"] * 3 + ["parked"] + ["done"] * 3
