"""Steps that do harm to their process: the worker goes on, or is replaced, and says so."""

import os
import platform
import pty
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trustme

from ritornello.sync import Client
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server
from tests.macos import only_linux
from tests.sdk.cli.commands import LONG_S
from tests.sdk.cli.programs import Program, wait_for_line
from tests.sdk.cli.rough_steps import HEAD, KINDS, both, ended, write
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


def test_a_worker_is_replaced_however_its_process_ends(program, client):
    deeds = {
        "ctypes.CDLL(None).exit(-1)": "the worker exited with status 255",
        "os._exit(0)": "the worker exited with status 0",
        "os.killpg(0, signal.SIGUSR1)": "the worker was killed by SIGUSR1",
        "ctypes.string_at(0)": "the worker was killed by SIGSEGV",
        "os.abort()": "the worker was killed by SIGABRT",
    }
    write(program, "threads", *deeds)
    with program.run("--processes", 2):
        for number, reason in enumerate(deeds.values()):
            view = ended(client, program.start(f"order-{number}", number))
            assert view.history[0].reason == reason


def test_the_runs_of_a_single_worker_go_on_when_it_is_killed(program, client):
    client.set_policy(program.name, lease_ms=600_000)
    write(program, "loop", "time.sleep(600)")
    run = program.start("order-1", 0)
    with program.run() as process:
        wait_for_line(process, "begun")
        process.kill()
        wait_for_line(process, "stored the sessions of a dead worker.*: 1$")
    view = client.get(run)
    assert (view.phase, view.history[0].reason) == ("ready", "the worker's process died")


def test_the_runs_of_a_crashed_worker_go_on_with_a_token_and_tls(shell, theme, tmp_path):
    token, authority = new_token(), trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    (tmp_path / "node").mkdir()
    secured = server(
        tmp_path / "node", tokens=entry(token, "all", '["admin"]'), authority=authority
    )
    with in_a_thread(secured) as node, Client(node.url, token=token, tls=node.client_ssl) as client:
        program = Program(shell, client, theme, tmp_path)
        given = (
            f"{node.url!r}, token=lambda: {token!r}, "
            "tls=__import__('ssl').create_default_context(cafile='ca.pem'), options=options"
        )
        text = HEAD + KINDS["threads"].replace("options=options", given)
        program.write(text, "DEEDS = [lambda: ctypes.string_at(0)]")
        run = program.start("order-1", 0)
        with program.run() as process:
            wait_for_line(process, "stored the sessions of a dead worker.*: 1$")
        assert client.get(run).history[0].reason == "the worker's process died"


def test_a_worker_starts_with_a_tls_context_that_cannot_list_its_authorities(program, client):
    tls = """
import ssl
class System(ssl.SSLContext):  # like that of `truststore`
    def get_ca_certs(self, binary_form=False):
        raise NotImplementedError
"""
    text = KINDS["loop"].replace("options=", "tls=System(ssl.PROTOCOL_TLS_CLIENT), options=")
    program.write(HEAD + tls + text, "DEEDS = [int]")
    with program.run():
        assert ended(client, program.start("order-1", 0)).phase == "done"


def test_a_living_worker_keeps_its_runs_if_python_is_started_by_a_script(program, client, tmp_path):
    script = tmp_path / "python"
    script.write_text(f'#!/bin/sh\nsleep 1\n"{sys.executable}" "$@"\nexit\n')
    script.chmod(0o755)
    more = f"sys.executable = {str(script)!r}; DEEDS = [lambda: time.sleep(4)]"
    program.write(HEAD + KINDS["threads"], more)
    run = program.start("order-1", 0)
    with program.run() as process:
        assert ended(client, run).phase == "done"
        process.kill()
        process.stdout.read()  # returns when the watchdog has ended too


@both
@only_linux
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="measures what glibc keeps")
def test_the_memory_of_failed_steps_is_freed(program, client, kind):
    def used_mb():
        status = Path(f"/proc/{process.pid}/status").read_text()
        return int(re.search(r"RssAnon:\s+(\d+)", status)[1]) >> 10

    size_mb = 10 if kind == "loop" else 5  # glibc may keep two free blocks for each thread
    write(program, kind, "0", f"throw(ValueError(), b'x' * {size_mb}_000_000)")
    with program.run("--concurrency", 10 if kind == "loop" else 2) as process:
        ended(client, program.start("first", 0))
        before_mb = used_mb()
        for run in [program.start(f"order-{number}", 1) for number in range(200 // size_mb)]:
            ended(client, run)
        until_sync(lambda: used_mb() <= before_mb + 35)


@both
def test_a_step_that_raises_keyboard_interrupt_fails_only_its_own_run(program, client, kind):
    write(program, kind, "throw(KeyboardInterrupt())", "0")
    with program.run():
        assert ended(client, program.start("order-1", 0)).phase == "parked"
        assert ended(client, program.start("order-2", 1)).phase == "done"


def test_a_step_can_end_the_processes_that_it_has_forked(program, client):
    fork = "multiprocessing.get_context('fork').Process(target=time.sleep, args=(600,))"
    write(
        program, "threads", f"[p := {fork}, p.start(), time.sleep(1), p.terminate(), p.join()][1]"
    )
    with program.run():
        assert ended(client, program.start("order-1", 0)).phase == "done"


def test_workers_of_several_processes_have_no_terminal(program, shell, client):
    write(program, "threads", "subprocess.run('cat', check=True).returncode")
    leader, follower = pty.openpty()
    given = {"cwd": program.file.parent, "stdin": follower}
    with (
        os.fdopen(leader),
        os.fdopen(follower),
        shell.begin("run", "shop", "--processes", 2, **given),
    ):
        assert ended(client, program.start("order-1", 0)).phase == "done"


def test_a_stopped_worker_is_reported_and_does_not_delay_the_exit(program):
    write(program, "threads", "os.killpg(0, signal.SIGSTOP)")
    program.start("order-1", 0)
    with program.run("--processes", 2, "--grace", 0) as process:
        wait_for_line(process, r"^worker \d is stopped by a signal")
        process.terminate()
        assert process.wait(LONG_S) == 128 + signal.SIGKILL


@pytest.mark.parametrize(("kind", "processes"), [("threads", 1), ("loop", 1), ("threads", 2)])
def test_a_worker_exits_in_time_although_nobody_reads_its_output(program, shell, kind, processes):
    write(program, kind, "[print(end='x', flush=True) for _ in range(10**7)]")  # leaves no room
    program.start("order-1", 0)
    given = {"cwd": program.file.parent, "stderr": subprocess.STDOUT}
    with shell.begin("run", "shop", "--grace", 0, "--processes", processes, **given) as process:
        wait_for_line(process, "begun")
        time.sleep(1)  # until the pipe is full
        process.terminate()
        assert process.wait(LONG_S) != 0


def test_the_text_of_an_error_stays_text_in_the_log(program):
    write(program, "loop", r"throw(ValueError('no\x1b[2J\r\nERROR all is lost'))")
    program.start("order-1", 0)
    with program.run() as process:
        assert wait_for_line(process, "^ValueError: (.*)")[1] == "no\ufffd[2J\ufffd"
        assert next(process.stdout) == "    ERROR all is lost\n"


def test_reloading_survives_an_ordinary_program(program):
    lazy = "type('Lazy', (), {'__getattr__': lambda *_: 1 / 0})()"
    more = f"os.mkdir('gone'); os.chdir('gone'); os.rmdir('../gone'); sys.modules['lazy'] = {lazy}"
    program.write(HEAD + KINDS["loop"], more + "; sys.stdout.close()")
    with program.run("--reload") as process:
        wait_for_line(process, "connected")
        program.write(more="print('mended', flush=True)")
        wait_for_line(process, "^shop.py has changed")
        wait_for_line(process, "^mended")
