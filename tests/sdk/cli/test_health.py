"""`--health-bind`: whether a worker is live and ready."""

import signal
import socket
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from ritornello.testing.ports import free_ports
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server
from tests.sdk.cli.commands import LONG_S, Shell
from tests.sdk.cli.outcomes import refusal
from tests.sdk.cli.probes import IMPATIENT, probe, wait_for
from tests.sdk.cli.programs import WITH_A_LOOP, WITH_THREADS, Program, wait_for_line

pytestmark = pytest.mark.live


SLOW_IMPORT = """
import pathlib, time
while not pathlib.Path("imported").exists():
    time.sleep(0.02)
"""
FORKS = """
if os.fork() == 0:
    os.read(0, 1)  # until the test ends
    os._exit(0)
"""
BLOCKING = WITH_A_LOOP.replace("asyncio.sleep", "__import__('time').sleep")


@pytest.fixture
def port() -> int:
    return free_ports(1)[0]


@pytest.mark.parametrize(
    ("text", "processes"), [(BLOCKING, 1), (WITH_THREADS, 2)], ids=["loop", "processes"]
)
def test_a_worker_is_always_live_and_ready_only_while_it_takes_runs(
    program: Program, port: int, text: str, processes: int
) -> None:
    program.write(text, SLOW_IMPORT)
    with program.run(f"--health-bind=[::]:{port}", "--processes", processes) as process:
        wait_for(port, "/readyz", "503", "importing the app")
        assert probe(port, "/livez") == "200 live"
        (program.file.parent / "imported").touch()
        wait_for(port, "/readyz", "200 ready")
        program.start("order-1", 60)
        wait_for_line(process, "begun")
        assert probe(port, "/readyz") == "200 ready"
        assert probe(port, "/").startswith("404")
        process.send_signal(signal.SIGTERM)
        wait_for(port, "/readyz", "503 stopping")
        assert probe(port, "/livez") == "200 live"
        while process.poll() is None:
            time.sleep(0.12)
            process.send_signal(signal.SIGINT)


def test_a_worker_with_a_wrong_token_is_not_ready(
    program: Program, shell: Shell, port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RITORNELLO_TOKEN", new_token())
    with in_a_thread(server(tmp_path, tokens=entry(new_token()))) as node:
        shell.url = node.url
        with program.run("--health-bind", port):
            wait_for(port, "/readyz", "503 not connected", "token")
            assert probe(port, "/livez") == "200 live"


@pytest.mark.parametrize("has_plain", [False, True])
def test_a_worker_without_a_secret_is_ready_only_for_plain_functions(
    program: Program, port: int, monkeypatch: pytest.MonkeyPatch, *, has_plain: bool
) -> None:
    monkeypatch.delenv("RITORNELLO_SECRETS", raising=False)
    plain = f"@app.function(name='{program.name}_plain')\ndef plain(): ...\n" * has_plain
    program.write(WITH_THREADS.replace("(name=", "(sealed=True, name="), plain)
    with program.run("--health-bind", port) as process:
        wait_for_line(
            process, f"has no secret, so it hands back the sealed runs of {program.name}:"
        )
        wait_for(port, "/readyz", "200 ready" if has_plain else "503 all its functions are sealed")
        assert probe(port, "/livez") == "200 live"


def test_a_worker_stays_ready_when_its_node_has_just_gone(
    program: Program, shell: Shell, port: int, tmp_path: Path
) -> None:
    with ExitStack() as nodes:
        shell.url = nodes.enter_context(in_a_thread(server(tmp_path))).url
        with program.run("--health-bind", port) as process:
            wait_for(port, "/readyz", "200 ready")
            nodes.close()
            wait_for_line(process, "disconnected")
            time.sleep(0.3)  # until the worker has looked at its health again
            assert probe(port, "/readyz") == "200 ready"


def test_a_worker_that_hangs_after_the_timeout_of_its_runs_is_not_live(
    program: Program, port: int
) -> None:
    program.write(BLOCKING.replace("(name=", "(timeout=0.2, name="), IMPATIENT)
    program.start("order-1", LONG_S)
    with program.run("--health-bind", port):
        wait_for(port, "/livez", "503 all runs hang")


def test_a_child_process_does_not_keep_the_port(program: Program, shell: Shell, port: int) -> None:
    program.write(more=FORKS)
    given = {"cwd": program.file.parent, "stdin": subprocess.PIPE}
    with shell.begin("run", "shop", "--health-bind", port, **given) as process, process.stdin:
        wait_for(port, "/readyz", "200 ready")
        process.kill()
        process.wait()
        socket.create_server(("", port)).close()


def test_work_answers_probes_too(shell: Shell, theme: int, port: int) -> None:
    with shell.begin("work", theme, "--health-bind", f"localhost:{port}", "--", "true"):
        wait_for(port, "/readyz", "200 ready")


@pytest.mark.parametrize("address", ["", "0", "70000", "host", "::1:7602", "http://a:1"])
def test_an_invalid_address_is_refused(shell: Shell, address: str) -> None:
    errors = refusal(shell, "run", "shop", "--health-bind", address)
    assert "is not an address; write a port" in errors


def test_a_busy_address_is_refused(shell: Shell, port: int) -> None:
    with socket.create_server(("127.0.0.1", port)):
        result = shell("run", "shop", "--health-bind", f":{port}")
    assert result.status == 1
    assert f"cannot listen at [::]:{port}" in result.errors
    assert "already in use" in result.errors
