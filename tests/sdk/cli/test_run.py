"""`ritornello run` in its own process, to which tests can send signals."""

import os
import signal
import subprocess
import sys

import pytest

from ritornello.sync import Client
from tests.sdk.cli.commands import LONG_S, Shell
from tests.sdk.cli.programs import WITH_A_LOOP, WITH_THREADS, Program, press_ctrl_c, wait_for_line
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


@pytest.mark.parametrize("text", [WITH_A_LOOP, WITH_THREADS], ids=["loop", "threads"])
def test_a_signal_lets_runs_finish(program: Program, client: Client, text: str) -> None:
    program.write(text)
    run = program.start("order-1", 0.5)
    with program.run("--grace", "20") as process:
        wait_for_line(process, f"^shop:app runs {program.name}; cluster: http://127.0.0.1:")
        wait_for_line(process, "begun")
        process.send_signal(signal.SIGTERM)
        wait_for_line(process, rf"^waiting up to 20 s for {program.name} order-1 \(for \d s\)$")
        assert process.wait(LONG_S) == 0
    assert client.get(run).phase == "done"


@pytest.mark.parametrize("text", [WITH_A_LOOP, WITH_THREADS], ids=["loop", "threads"])
def test_a_second_signal_returns_unfinished_runs(
    program: Program, client: Client, text: str
) -> None:
    program.write(text)
    run = program.start("order-1", 60)
    with program.run() as process:
        wait_for_line(process, "begun")
        press_ctrl_c(process)
        wait_for_line(process, "waiting")
        press_ctrl_c(process)
        wait_for_line(process, "^unfinished runs, returned .*: 1$")
        assert process.wait(LONG_S) == 130
    view = client.get(run)
    assert (view.phase, view.attempts, view.history[0].cause) == ("ready", 0, "shutdown")


WITH_A_SUBPROCESS = """
import asyncio, signal, subprocess, time, ritornello.sync
app = ritornello.sync.App()

def sleep(seconds):
    with subprocess.Popen(["sleep", str(seconds)]):  # a shell could lose a signal before `exec`
        print("begun", flush=True)

@app.function(name="run_{theme}")
def work(seconds: float) -> None:
    app.step(sleep, seconds)

def with_a_block():
    with app.working():
        time.sleep(60)

async def with_a_loop():
    async with app.aio.working():
        await asyncio.sleep(60)

async def with_own_handler():  # as a web server
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, stopped.set)
    handler = signal.getsignal(signal.SIGINT)
    async with app.lifespan(None):
        await stopped.wait()
    assert signal.getsignal(signal.SIGINT) is handler
"""


def output_after_ctrl_c(program: Program, shell: Shell, words: tuple[str, ...]) -> str:
    """Press Ctrl-C as a terminal does, when the step has begun."""
    with subprocess.Popen(  # noqa: S603 - our own program
        (sys.executable, *words),
        cwd=program.file.parent,
        env=os.environ | {"RITORNELLO_URL": shell.url},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        wait_for_line(process, "begun")
        os.killpg(process.pid, signal.SIGINT)
        return process.communicate(timeout=LONG_S)[0]


@pytest.mark.parametrize(
    "words",
    [
        ("-m", "ritornello", "run", "shop:app"),
        ("-c", "import shop; shop.with_a_block()"),
        ("-c", "import asyncio, shop; asyncio.run(shop.with_a_loop())"),
        ("-c", "import asyncio, shop; asyncio.run(shop.with_own_handler())"),
        ("-c", "import shop; shop.app.worker().run(handle_signals=True)"),
    ],
    ids=["run", "block", "loop", "lifespan", "handle_signals"],
)
def test_a_worker_warns_that_ctrl_c_has_reached_a_subprocess(
    program: Program, shell: Shell, words: tuple[str, ...]
) -> None:
    program.write(WITH_A_SUBPROCESS)
    program.start("order-1", 60)
    output = output_after_ctrl_c(program, shell, words)
    assert "may have recorded half a result" in output
    assert "AssertionError" not in output


@pytest.mark.parametrize(
    ("step", "warns"),
    [
        ("app.child = Popen(['sleep', '60'], stdout=PIPE); begin(); app.child.stdout.read()", True),
        ("subprocess.run(['true']); time.sleep(3); begin()", False),
    ],
    ids=["not awaited", "ended before"],
)
def test_the_warning_of_ctrl_c_needs_a_subprocess_that_has_ended_with_it(
    program: Program, shell: Shell, step: str, *, warns: bool
) -> None:
    program.write(f"""{WITH_A_SUBPROCESS}
from subprocess import PIPE, Popen

def begin():
    print("begun", flush=True)
    while any(worker._is_running for worker in app._parts.workers):
        time.sleep(0.1)

def sleep(seconds):
    {step}
""")
    program.start("order-1", 60)
    output = output_after_ctrl_c(program, shell, ("-m", "ritornello", "run", "shop:app"))
    assert ("half a result" in output) == warns


def test_ctrl_c_gives_no_warning_if_steps_have_no_subprocesses(program: Program) -> None:
    program.write(WITH_THREADS)
    program.start("order-1", 0.5)
    with program.run() as process:
        wait_for_line(process, "begun")
        press_ctrl_c(process)
        assert "half a result" not in process.communicate(timeout=LONG_S)[0]


def test_a_third_signal_ends_it_at_once(program: Program) -> None:
    # This step blocks the event loop, so it cannot be cancelled.
    program.write(WITH_A_LOOP.replace("asyncio.sleep", "__import__('time').sleep"))
    program.start("order-1", 60)
    with program.run() as process:
        wait_for_line(process, "begun")
        for output in ("waiting", "returning"):
            press_ctrl_c(process)
            wait_for_line(process, output)
        press_ctrl_c(process)
        assert process.wait(LONG_S) == 130


@pytest.mark.parametrize(
    "step", ["__import__('time').sleep", "asyncio.to_thread, __import__('time').sleep"]
)
def test_a_step_that_cannot_be_cancelled_delays_neither_its_run_nor_the_exit(
    program: Program, client: Client, step: str
) -> None:
    text = WITH_A_LOOP.replace("App()", "App(options=ritornello.Options(close_s=1))")
    program.write(text.replace("asyncio.sleep", step))
    run = program.start("order-1", 10 * LONG_S)
    with program.run("--grace", 0) as process:
        wait_for_line(process, "begun")
        process.send_signal(signal.SIGTERM)
        wait_for_line(process, "^unfinished runs, returned .*: 1$")
        assert process.wait(LONG_S) == 130
    view = client.get(run)
    assert (view.phase, view.attempts, view.history[0].cause) == ("ready", 0, "shutdown")


def test_a_blocked_worker_that_stops_leaves_new_runs_to_others(
    program: Program, client: Client
) -> None:
    program.write(WITH_A_LOOP.replace("asyncio.sleep", "__import__('time').sleep"))
    program.start("order-1", 10 * LONG_S)
    with program.run("--grace", 10 * LONG_S) as process:
        wait_for_line(process, "begun")
        waiting = program.start("order-2", 0)
        until_sync(lambda: client.get(waiting).phase == "active")
        process.send_signal(signal.SIGTERM)
        with client.acquire(program.name, wait=LONG_S / 2) as session:
            assert session is not None
            assert (session.id, session.attempts) == (waiting, 1)
            session.remove()


def test_two_signals_at_once_count_as_one(program: Program) -> None:
    program.start("order-1", 0.5)
    with program.run() as process:
        wait_for_line(process, "begun")
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGINT)
        assert process.wait(LONG_S) == 0


def test_a_worker_that_dies_is_replaced(program: Program) -> None:
    with program.run("--processes", 2) as process:
        program.start("order-1", 2)
        os.kill(int(wait_for_line(process, r"begun (\d+)")[1]), signal.SIGKILL)
        wait_for_line(process, r"^worker [12] was killed by SIGKILL.*; restarting it in \d\.\d s$")
        program.start("order-2", 0.5)
        worker = int(wait_for_line(process, r"begun (\d+)")[1])
        os.kill(worker, signal.SIGTERM)  # systemd signals all processes of a service
        process.send_signal(signal.SIGTERM)
        assert process.wait(LONG_S) == 0


def test_workers_end_when_their_parent_dies(program: Program) -> None:
    program.start("order-1", 0.1)
    with program.run("--processes", 2) as process:
        wait_for_line(process, "begun")
        process.kill()
        process.communicate(timeout=LONG_S)  # returns once all workers have exited


def test_a_broken_program_is_reported_once(program: Program) -> None:
    program.write(more="1 / 0")
    with program.run("--processes", 3) as process:
        output, _ = process.communicate(timeout=LONG_S)
    assert process.returncode == 2
    assert output.count("ritornello: shop cannot be imported: ZeroDivisionError") == 1


def test_a_changed_program_is_restarted(program: Program) -> None:
    with program.run("--reload") as process:
        wait_for_line(process, "shop:app runs")
        program.write(more="f(")
        wait_for_line(process, "^shop.py has changed")
        wait_for_line(process, "SyntaxError.*; waiting for a change$")
        program.write(more="print('mended', flush=True)")
        wait_for_line(process, "mended")
        process.send_signal(signal.SIGTERM)


SLOW_EXIT = """
import atexit, pathlib, time

@atexit.register
def wait():
    print("exiting", flush=True)
    while not pathlib.Path("signalled").exists():
        time.sleep(0.01)
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["term", "int"])
def test_a_signal_cancels_a_restart(program: Program, number: signal.Signals) -> None:
    program.write(more=SLOW_EXIT)
    with program.run("--reload") as process:
        wait_for_line(process, "connected")
        program.write(more="import os; os._exit(9)")
        wait_for_line(process, "^exiting$")
        process.send_signal(number)
        wait_for_line(process, "^stopping")
        program.file.with_name("signalled").touch()
        assert process.wait(LONG_S) == 0


def test_a_change_in_the_import_path_restarts(program: Program, tmp_path_factory, monkeypatch):
    library = tmp_path_factory.mktemp("library")
    monkeypatch.setenv("PYTHONPATH", str(library), prepend=os.pathsep)
    program.write(more="import prices")
    with program.run("--reload") as process:
        wait_for_line(process, "No module named 'prices'.*; waiting for a change$")
        (library / "notes.txt").touch()
        (library / "prices.py").touch()
        assert wait_for_line(process, "(.*) has changed")[1].endswith("/prices.py")
        wait_for_line(process, "connected")
        process.terminate()
        assert process.wait(LONG_S) == 0


@pytest.mark.parametrize("link", ["prices.py", "prices"])
def test_a_change_behind_a_link_restarts(program: Program, tmp_path_factory, link):
    target = tmp_path_factory.mktemp("library") / "__init__.py"
    target.write_text("f(")
    program.write(more="import prices")
    program.file.with_name(link).symlink_to(target if link.endswith(".py") else target.parent)
    program.file.with_name("dangling.py").symlink_to("nothing.py")
    with program.run("--reload") as process:
        wait_for_line(process, "SyntaxError.*; waiting for a change$")
        target.write_text("")
        wait_for_line(process, "connected")
        # Many editors replace the file.
        target.with_name("draft").write_text("print('replaced', flush=True)")
        target.with_name("draft").replace(target)
        wait_for_line(process, "^replaced")
        process.terminate()


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS refuses such a name")
def test_a_file_name_that_is_not_utf_8_does_not_end_the_watching(program: Program):
    with program.run("--reload") as process:
        wait_for_line(process, "connected")
        program.file.with_name(os.fsdecode(b"caf\xe9.txt")).touch()
        wait_for_line(process, "watching again")
        # The message comes before the watching.
        until_sync(lambda: program.write(more="import os; os._exit(9)") or process.poll() == 9)


def test_lazy_imports_hide_no_handler(program: Program, monkeypatch):
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    program.write(more="import billing")
    program.file.with_name("billing.py").write_text(
        "from shop import app\n@app.handler('invoices')\nasync def bill(session): ..."
    )
    with program.run() as process:
        assert "invoices" in wait_for_line(process, "^shop:app runs.*")[0]
        process.terminate()


def test_an_app_may_name_its_own_cluster(program: Program, shell: Shell) -> None:
    program.write(WITH_A_LOOP.replace("App()", f"App({shell.url!r})"))
    address, shell.url = shell.url, "http://127.0.0.1:1"
    with program.run() as process:
        wait_for_line(process, f"connected to {address}")


def test_a_missing_server_is_reported(program: Program, shell: Shell) -> None:
    shell.url = "http://127.0.0.1:1"
    with program.run() as process:
        wait_for_line(process, "shop:app runs")
        wait_for_line(process, "WARNING not connected, trying again: http://127.0.0.1:1: ")


WITH_SENTRY = """
import logging, ritornello.sentry, sentry_sdk
from sentry_sdk.transport import Transport

class Buffered(Transport):
    events = []

    def capture_envelope(self, envelope):
        self.events += filter(None, [envelope.get_event()])

    def flush(self, *args, **kwargs):
        while self.events:
            print("sent", self.events.pop()["tags"]["run_step"], flush=True)

sentry_sdk.init("http://key@127.0.0.1/1", transport=Buffered, auto_enabling_integrations=False)
app.add_hooks(ritornello.sentry.Reporting())

def begin(*_):
    logging.getLogger("shop").info("100% packed")
    raise ritornello.Park("no stock")
"""


@pytest.mark.parametrize("text", [WITH_A_LOOP, WITH_THREADS], ids=["loop", "threads"])
def test_the_log_and_sentry_name_the_run(program: Program, text: str) -> None:
    program.write(text, WITH_SENTRY)
    program.start("order-1", 0)
    with program.run() as process:
        wait_for_line(process, rf"^INFO \[run order-1 of {program.name}, step begin\] 100% packed$")
        wait_for_line(process, f"^ERROR run order-1 of {program.name} is parked: no stock$")
        process.send_signal(signal.SIGTERM)
        wait_for_line(process, "^sent begin$")
        assert process.wait(LONG_S) == 0


@pytest.mark.parametrize(("own", "threshold"), [("", 20_000), ("gc.set_threshold(500)", 500)])
def test_a_worker_with_many_runs_collects_garbage_less_often(
    program: Program, own: str, threshold: int
) -> None:
    text = WITH_A_LOOP.replace("os.getpid()", "gc.get_threshold()[0]")
    program.write(text, f"import gc\n{own}")
    program.start("a", 0)
    with program.run("--concurrency", 1000) as process:
        assert int(wait_for_line(process, r"begun (\d+)")[1]) == threshold
