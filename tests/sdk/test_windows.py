"""The client on Windows, imitated on Unix: without everything that Windows does not have."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from ritornello.testing import LocalServer
from tests.sdk.cli.commands import LONG_S

pytestmark = pytest.mark.live


# Libraries import what they need first, because they have other code for Windows. The lists are
# from the availability notes in Python's documentation.
WINDOWS = """
import asyncio, functools, os, select, signal, socket, subprocess, sys, threading, time
import aiohttp, click, cronsim, importlib.metadata, msgspec, rich.live, rich.progress, rich.table
import ctypes, pathlib, psutil, selectors, ssl, tempfile, types, urllib.request, zoneinfo

MODULES = "fcntl grp posix pty pwd readline resource syslog termios tty uvloop"
NAMES = {
    os: "EX_OK EX_TEMPFAIL EX_USAGE WNOHANG chown chroot ctermid fchown fork forkpty getegid "
        "geteuid getgid getgroups getloadavg getpgid getpgrp getpriority getsid getuid initgroups "
        "killpg lchown mkfifo mknod nice openpty posix_spawn pread pwrite register_at_fork "
        "sched_getaffinity sched_setaffinity sendfile setgid setpgid setsid setuid statvfs sync "
        "sysconf tcgetpgrp uname wait wait3 wait4 waitid",
    select: "epoll kqueue poll",
    signal: "ITIMER_REAL SIGALRM SIGBUS SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP "
        "SIGTSTP SIGUSR1 SIGUSR2 SIGWINCH alarm getitimer pause pthread_kill pthread_sigmask "
        "setitimer siginterrupt sigpending sigtimedwait sigwait sigwaitinfo",
    socket: "AF_UNIX MSG_DONTWAIT SO_REUSEPORT recv_fds send_fds sethostname",
}

class Loop(asyncio.SelectorEventLoop):
    # Like Windows' ProactorEventLoop: only the last loop of the main thread is woken by signals.
    def __init__(self):
        super().__init__(selectors.SelectSelector())
        if threading.current_thread() is threading.main_thread():
            signal.set_wakeup_fd(self._csock.fileno())

    def add_signal_handler(self, *_):
        raise NotImplementedError

    remove_signal_handler = add_signal_handler

asyncio.run(asyncio.sleep(0))  # asyncio imports modules of the platform at its first use
asyncio.new_event_loop = asyncio.events.new_event_loop = Loop
socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)  # Windows has its own
for name in MODULES.split():
    sys.modules[name] = None
for module, names in NAMES.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
subprocess.CREATE_NEW_PROCESS_GROUP = 0x200
sys.platform = "win32"

# Before Python 3.13, the clock of Windows moves in steps of 16 ms.
exact = time.monotonic
time.monotonic = lambda: exact() // 0.015625 * 0.015625

@ctypes.CFUNCTYPE(None, ctypes.POINTER(ctypes.c_ulonglong))
def unbiased(ticks):
    ticks[0] = int(time.monotonic() * 1e7)

ctypes.windll = types.SimpleNamespace(
    kernel32=types.SimpleNamespace(QueryUnbiasedInterruptTime=unbiased)
)

def press_ctrl_c():
    # Windows calls signal handlers in another thread, which does not interrupt the main one. The
    # pause lets the main thread become idle.
    threading.Timer(0.3, signal.raise_signal, [signal.SIGINT]).start()
"""

CLIENTS = """
import importlib, pkgutil
import ritornello, ritornello.sync, ritornello_pytest

EXTRAS = "celery", "django", "otel", "pydantic_ai", "sentry", "sqlalchemy"

def import_all(package):
    for one in pkgutil.iter_modules(package.__path__):
        if one.name not in {"__main__", *EXTRAS}:
            module = importlib.import_module(f"{package.__name__}.{one.name}")
            if one.ispkg:
                import_all(module)

import_all(ritornello)

with ritornello.sync.Client(URL) as client:
    client.new("pack", "3 books", after=0)
    with client.acquire("pack", wait=20) as session:
        session.remove()

async def main():
    async with ritornello.Client(URL) as client:
        await client.new("pack", "3 books", after=0)
        async with client.acquire("pack", wait=20) as session:
            print(session.data)
            await session.remove()

asyncio.run(main())
"""

HELP = """
from click.testing import CliRunner
from ritornello.cli.main import COMMANDS, ritornello

for words in ((), *((one,) for one in COMMANDS)):
    done = CliRunner().invoke(ritornello, [*words, "--help"])
    assert done.exit_code == 0, done
for option in ("--reload", "--processes=2"):
    done = CliRunner().invoke(ritornello, ["run", "shop", option])
    assert done.exit_code == 2 and "do not work on Windows" in done.stderr, done
done = CliRunner().invoke(ritornello, ["demo"])
assert done.exit_code == 1 and "in WSL" in done.stderr, done

from ritornello.testing import LocalServer, ServerMissing
from ritornello_api.__main__ import main

for call in (LocalServer, main):
    try:
        call()
    except (ServerMissing, SystemExit) as error:
        print(error)
"""

SHOP = """
import asyncio, ritornello, ritornello.sync

app = ritornello.App(URL)
sync_app = ritornello.sync.App(URL)

@app.function
async def ship() -> str:
    await app.step(asyncio.sleep, 0.1)
    press_ctrl_c()
    return "shipped"

@sync_app.function
def sync_ship() -> str:
    press_ctrl_c()
    return "shipped"
"""

WORKERS = """
async def main():
    run = await ship.start()
    await app.worker().run(handle_signals=True)
    print(await run.result())

asyncio.run(main())
run = sync_ship.start()
sync_app.worker().run(handle_signals=True)
print(run.result())
"""

COMMAND = """
import types
sys.modules["shop"] = shop = types.ModuleType("shop")
shop.app = app
asyncio.run(ship.start())
from ritornello.cli.entry import main
from ritornello.testing.ports import free_ports
sys.argv = ["ritornello", "run", "shop:app", "--health-bind", str(free_ports(1)[0])]
main()
"""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with LocalServer() as server:
        yield server.url


def run(program: str, url: str) -> str:
    """Run a program as on Windows, and return its output."""
    done = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, "-c", f"{WINDOWS}\nURL = {url!r}\n{program}"],
        capture_output=True,
        text=True,
        timeout=LONG_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_clients(url: str) -> None:
    assert run(CLIENTS, url) == "b'3 books'\n"


def test_the_command_explains_what_does_not_work(url: str) -> None:
    assert run(HELP, url).count("in WSL") == 2


def test_workers_stop_on_ctrl_c(url: str) -> None:
    assert run(SHOP + WORKERS, url) == "shipped\nshipped\n"


def test_the_command_stops_on_ctrl_c(url: str) -> None:
    run(SHOP + COMMAND, url)
