"""`App(folder=...)`, with real programs and servers."""

import asyncio
import fcntl
import json
import os
import random
import shutil
import signal
import socket
import sqlite3
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
import requests

import ritornello
import ritornello.sync
from ritornello.errors import FolderError
from ritornello.testing import LocalServer
from ritornello.testing.ports import free_ports
from tests.sdk.cli.commands import Shell
from tests.sdk.cli.probes import IMPATIENT, wait_for
from tests.sdk.docs.pages import PAGES, run_shell, sections
from tests.support.archives import unpack_commit
from tests.support.markers import files_in, marker, places_in
from tests.support.releases import RELEASE
from tests.support.waiting import until_sync

pytestmark = [pytest.mark.live, pytest.mark.timeout(240)]

LONG_S = 90
DATA = Path("data")
COMMAND = ("-m", "ritornello", "--timeout", str(LONG_S))
SHOP = """
import os, sys, time
import ritornello.sync

app = ritornello.sync.App(folder="data", options=ritornello.Options(timeout_s=90))

@app.function(repeat_ms=100)
def double(number: int) -> int:
    return app.step(int, 2 * number)

def answer():
    with app.working():
        for line in sys.stdin:
            print(double.start(int(line), key=line.strip()).result(), flush=True)
"""
WEB = """
from fastapi import FastAPI
from shop import app, double

web = FastAPI(lifespan=app.lifespan)
app.count_runs()  # with --preload, before the forks

@web.get("/{number}")
def view(number: int) -> int:
    return double.start(number).result()
"""

Program = subprocess.Popen[str]
Python = Callable[..., Program]


@pytest.fixture(autouse=True)
def python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Python]:
    """Starts programs, in a directory whose path is too long for a socket, and unfit for a URL."""
    home = tmp_path / ("é, %41 #?" + "long" * 30)
    home.mkdir()
    monkeypatch.chdir(home)
    Path("shop.py").write_text(SHOP)

    def kill(program: Program) -> None:
        with suppress(ProcessLookupError):
            os.killpg(program.pid, signal.SIGKILL)

    def start(*words: str, **how: Any) -> Program:
        program = subprocess.Popen(  # noqa: S603 - our own text
            (sys.executable, *(words or ("-c", "import shop; shop.answer()"))),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            **how,
        )
        stack.enter_context(program)
        stack.callback(kill, program)
        return program

    with ExitStack() as stack:
        yield start


def server() -> int:
    """The process that has the folder's lock, or 0."""
    with (DATA / "server.lock").open() as lock:
        found = fcntl.fcntl(lock, fcntl.F_GETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
    return int(struct.unpack("hhqqi4x", found)[-1])


def lives(process: int) -> bool:
    with suppress(ProcessLookupError):
        os.kill(process, 0)
        return True
    return False


def ask(program: Program, *numbers: int) -> None:
    print(*numbers, sep="\n", file=program.stdin, flush=True)


def answer(program: Program) -> int:
    assert program.stdout is not None
    return int(program.stdout.readline())


def works(program: Program, number: int) -> bool:
    ask(program, number)
    return answer(program) == 2 * number


def test_the_server_is_private_and_ends_with_its_last_program(python: Python) -> None:
    DATA.mkdir(0o755)
    (DATA / "server.toml").touch(0o600)
    (DATA / "server.toml").write_text("http.idle_timeout_ms = 500")
    hostile = {f"RITORNELLO_{name}": "127.0.0.1:9" for name in ("URL", "TOKEN", "CONFIG", "TYPO")}
    # As in uWSGI
    embedded = (
        "import sys; sys.executable = 'false'; sys.orig_argv = []; import shop; shop.answer()"
    )
    first = python("-c", embedded, stderr=subprocess.PIPE, umask=0, env=os.environ | hostile)
    assert works(first, 1)
    started = server()

    assert [one for one in DATA.rglob("*") if one.stat().st_mode & 0o077] == []
    url, token = ((DATA / f"console.{one}").read_text().strip() for one in ("url", "token"))
    assert not url.endswith(":7601")  # the defaults of a folder stay
    for headers, status in (({}, 401), ({"Authorization": f"Bearer {token}"}, 200)):
        assert requests.get(f"{url}/v1/runs", headers=headers, timeout=LONG_S).status_code == status

    forks = "import shop, os, time; shop.app.count_runs(); os.fork() or time.sleep(999)"
    pauses = "print(0, flush=True); input(); os.chdir('/')"
    second = python("-c", f"{forks}; {pauses}; shop.answer()")
    answer(second)
    os.killpg(first.pid, signal.SIGINT)  # Ctrl-C
    log = first.communicate()[1]
    assert log.count(f"the console is at {url}") == 1
    assert token not in log
    time.sleep(3)  # an unused server would end
    ask(second, 0)
    assert works(second, 3)
    assert server() == started

    second.kill()  # it stays a zombie, and its fork lives on
    until_sync(lambda: not server())


def test_a_worker_warns_of_another_scripts_function_with_the_same_name(python: Python) -> None:
    def log_of(*words: str) -> str:
        return python(*words, stderr=subprocess.PIPE).communicate("")[1]

    for name in ("shop.py", "other.py"):
        Path(name).write_text(SHOP + "answer()")
    assert works(python("-c", "import shop"), 1)
    assert "last defined" not in log_of("shop.py")
    assert "last defined" not in log_of("-m", "cProfile", "-o", os.devnull, "shop.py")
    assert "double was last defined in shop.py, and now in other.py" in log_of("other.py")


@pytest.mark.needs("history")
def test_a_program_takes_over_the_folder_of_the_release_and_shares_it(
    python: Python, tmp_path: Path
) -> None:
    parts = ("sdk", "api", "cluster", "state")
    unpack_commit(RELEASE, tmp_path, *parts)
    old = os.environ | {"PYTHONPATH": os.pathsep.join(str(tmp_path / one) for one in parts)}
    Path("shop.py").write_text(SHOP)
    before = python(env=old)
    assert works(before, 1)
    before.communicate()
    until_sync(lambda: not server())

    first = python()
    assert works(first, 3)
    started = server()
    second = python(env=old)
    assert works(second, 4)
    first.communicate()
    time.sleep(3)  # an unused server would end
    assert works(second, 5)
    assert server() == started
    second.communicate()
    until_sync(lambda: not server())


def test_the_server_removes_erased_bytes_before_it_ends(python: Python) -> None:
    secret = marker()
    DATA.mkdir(0o700)
    # No time to do it during the stop.
    (DATA / "server.toml").write_text('http.bind = "127.0.0.1:0"\nnode.stop_timeout_ms = 1')
    start = f"import shop; shop.double.start(1, key='{secret}', group='anna')"
    assert python("-c", start).wait() == 0
    assert places_in(files_in(DATA), secret)
    erase = ("--folder", str(DATA), "runs", "erase", "--group", "anna", "--yes")
    assert python(*COMMAND, *erase).wait() == 0
    until_sync(lambda: not server())
    assert places_in(files_in(DATA), secret) == []


def test_no_run_is_lost_while_servers_die_and_end(python: Python) -> None:
    chance = random.Random(1)
    DATA.mkdir(0o700)
    quick = ('http.bind = "127.0.0.1:0"', "http.drain_ms = 0", "reaper.lease_grace_ms = 300")
    (DATA / "server.toml").write_text("\n".join(quick))
    program = python()
    tokens = set()
    for turn, sign in enumerate((signal.SIGKILL, signal.SIGTERM, signal.SIGKILL)):
        assert works(program, -1 - turn)
        tokens.add((DATA / "console.token").read_text())
        dying, numbers = server(), range(30 * turn, 30 * turn + 30)
        assert dying
        ask(program, *numbers)
        moment = chance.choice(numbers)
        for number in numbers:
            assert answer(program) == 2 * number
            if number == moment:
                os.kill(dying, sign)
        until_sync(lambda: server() not in {0, dying})  # noqa: B023 - called at once
    assert len(tokens) == 3
    late = python(
        "-c", "import shop; print(0, flush=True); input(); print(len([*shop.app.runs()]))"
    )
    answer(late)
    program.communicate()
    until_sync(lambda: not (DATA / "server.sock").exists())  # the server has begun to end
    assert late.communicate("\n")[0] == "93\n"


def test_gunicorn_a_worker_and_a_command_start_together(python: Python) -> None:
    Path("web.py").write_text(WEB)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        number, port = listening.fileno(), listening.getsockname()[1]
        flags = f"-w 4 -k asgi --preload --no-control-socket -t {LONG_S} -b fd://{number}"
        web = python("-m", "gunicorn", *flags.split(), "web:web", pass_fds=[number])
    worker = python(*COMMAND, "run", "shop:app")
    assert "node-1" in python(*COMMAND, "--folder", "data", "status").communicate()[0]
    for number in range(20):
        assert (
            requests.get(f"http://127.0.0.1:{port}/{number}", timeout=LONG_S).json() == 2 * number
        )
        if number == 10:  # from now on, only the lifespans work
            assert worker.poll() is None
            worker.terminate()
            worker.wait()
    web.terminate()
    assert web.wait() == 0
    until_sync(lambda: not server())
    assert "in use" not in (DATA / "server.log").read_text()


async def test_a_server_says_why_it_cannot_start_and_ends_with_its_folder() -> None:
    app = ritornello.App(folder=DATA, options=ritornello.Options(timeout_s=LONG_S))

    @app.function
    async def greet() -> str:
        return "hello"

    DATA.mkdir(0o700)  # noqa: ASYNC240 - quick
    (DATA / "server.toml").write_text("http.bnid = 1")
    with pytest.raises(FolderError, match=r"server\.log says: .*did you mean http\.bind"):
        await app.count_runs()
    (DATA / "server.toml").unlink()
    async with await app._opened():
        async with app.working():
            assert await (await greet.start()).result() == "hello"
        started = server()
        shutil.rmtree(DATA, ignore_errors=True)
        await asyncio.to_thread(until_sync, lambda: not lives(started))
        with pytest.raises(FolderError, match="was deleted or replaced"):
            await greet.start()  # it would get the id of the first run
        (DATA / "journal").mkdir(0o700, parents=True, exist_ok=True)  # as another program would
        with pytest.raises(FolderError, match="was deleted or replaced"):
            await app.count_runs()


def test_a_worker_whose_folder_is_deleted_is_not_live(python: Python) -> None:
    (port,) = free_ports(1)
    Path("shop.py").write_text(SHOP + IMPATIENT)
    python(*COMMAND, "run", "shop:app", f"--health-bind=127.0.0.1:{port}")
    wait_for(port, "/readyz", "200")
    shutil.rmtree(DATA, ignore_errors=True)
    wait_for(port, "/livez", "503", "was deleted or replaced")


def test_the_page_leads_to_three_nodes() -> None:
    ports = zip((7611, 7612, 7613, 7621, 7622, 7623), free_ports(6), strict=True)
    changes = {f":{shown}": f":{free}" for shown, free in ports}
    changes["ritornello --folder"] = f"ritornello --timeout {LONG_S} --folder"
    run_shell([one for part in sections(PAGES / "folder.md") for one in part.blocks], changes)


def mount_with_fs_group() -> None:
    for one in (DATA, *DATA.rglob("*")):
        one.chmod(one.stat().st_mode | (0o2770 if one.is_dir() else 0o660))


def test_console_backup_and_restore(python: Python) -> None:
    def command(*words: str) -> None:
        assert python("-m", "ritornello_api", *words).wait() == 0

    DATA.mkdir(0o700)
    (DATA / "server.toml").write_text("operation.backup_age_max_ms = 93600000")
    program = python()
    assert works(program, 1)
    program.communicate()
    console = python(*COMMAND, "--folder", "data", "--json", "console")
    assert console.stdout is not None
    console.stdout.readline()
    dying = server()
    assert dying
    os.kill(dying, signal.SIGKILL)
    shown = json.loads(console.stdout.readline())
    time.sleep(3)  # an unused server would end
    headers = {"Authorization": f"Bearer {shown['token']}"}
    assert requests.get(f"{shown['url']}/v1/runs", headers=headers, timeout=LONG_S).ok
    command("backup", "--url", DATA.absolute().as_uri(), "--history", "--output", "running.db")
    until_sync((DATA / "last-backup").exists)
    console.send_signal(signal.SIGINT)
    until_sync(lambda: not server())
    command("backup", "--folder", "data", "--history", "--output", "stopped.db")

    for backup in ("running.db", "stopped.db"):
        shutil.rmtree(DATA)
        command("restore", "--from", backup, "--folder", "data")
        mount_with_fs_group()
        result = python("-c", "import shop; print(shop.double.get('1').result())")
        assert answer(result) == 2
        assert DATA.stat().st_mode & 0o077 == 0
        until_sync(lambda: not server())


def refusal(folder: Path = DATA) -> str:
    client = ritornello.sync.Client(folder.absolute().as_uri())
    with client, pytest.raises(FolderError) as caught:
        client.new("pack", "")
    return str(caught.value)


def test_an_unsafe_folder_is_refused_untouched(monkeypatch: pytest.MonkeyPatch) -> None:
    DATA.mkdir()
    DATA.chmod(0o775)
    assert "chmod 700" in refusal()
    DATA.chmod(0o2770)  # a team's directory
    assert "chmod 700" in refusal()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert "belongs to user" in refusal()
    assert list(DATA.iterdir()) == []


@pytest.mark.parametrize("name", ["server.lock", "server.log", "console.token", "console.url"])
def test_a_users_file_with_one_of_our_names_is_refused_untouched(name: str) -> None:
    DATA.mkdir(0o700)
    (DATA / name).write_text("mine")
    assert f"{name} was not made by Ritornello" in refusal()
    assert [one.read_text() for one in DATA.iterdir()] == ["mine"]


def test_a_users_database_is_refused_untouched() -> None:
    DATA.mkdir(0o700)
    with closing(sqlite3.connect(DATA / "history.db")) as connection:
        connection.execute("CREATE TABLE visits (url)")
    before = (DATA / "history.db").read_bytes()
    client = ritornello.sync.Client(
        DATA.absolute().as_uri(), options=ritornello.Options(timeout_s=LONG_S)
    )
    with client, pytest.raises(FolderError, match=r"history\.db does not belong to this node"):
        client.new("pack", "")
    assert (DATA / "history.db").read_bytes() == before


def test_a_path_that_is_too_long_is_refused_untouched() -> None:
    assert "too long for SQLite" in refusal(DATA / ("é" * 100) / ("é" * 100))
    assert not DATA.exists()


def test_after_fs_group_only_our_own_files_are_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ritornello_api", None)
    refusal()
    mount_with_fs_group()
    assert "the extra `server`" in refusal()
    assert DATA.stat().st_mode & 0o077 == 0
    if os.geteuid() == 0:
        mount_with_fs_group()
        os.chown(DATA / "server.log", 1, 1)
        assert "chmod 700" in refusal()


def test_a_command_says_that_a_directory_has_no_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ritornello_api", None)
    assert "has no runs" in Shell("")("--folder", ".", "runs", "list").errors
    Path("state.db").touch()
    assert "has no runs" not in Shell("")("--folder", ".", "runs", "list").errors


def test_a_file_is_no_folder() -> None:
    DATA.touch()
    assert "File exists" in refusal()


def test_without_the_server_the_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ritornello_api", None)
    assert "the extra `server`" in refusal()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"folder": "data", "urls": "127.0.0.1:9"}, "name no URL"),
        ({"folder": "data", "token": "a"}, "name no URL, token"),
        ({"folder": ""}, "not the path"),
        ({"folder": "http://127.0.0.1:9"}, "not the path"),
    ],
)
def test_wrong_arguments_are_refused(arguments: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        ritornello.App(**arguments)


def test_a_folder_is_no_node_among_others() -> None:
    with pytest.raises(ValueError, match="name no URL"):
        ritornello.Client(["127.0.0.1:9", DATA.absolute().as_uri()])


def test_on_windows_the_error_names_wsl(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        with pytest.raises(ValueError, match=r"needs Linux or macOS.* WSL"):
            ritornello.App(folder="data")


def test_a_users_test_leaves_the_folder_alone(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App(folder="data")

    @app.function
    def nap() -> str:
        app.sleep("2d")
        return "awake"

    with ritornello_server.run(app), app.working():
        assert nap.start().result() == "awake"
    assert not DATA.exists()


def test_a_failed_worker_is_logged_at_once_and_raised(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(ritornello.Hooks):
        def worker(self) -> Any:
            raise SystemExit("no licence")

    app = ritornello.sync.App(folder="data", hooks=[Broken()])
    with pytest.raises(SystemExit, match="no licence"), app.working():
        until_sync(lambda: "takes no more runs" in caplog.text)
