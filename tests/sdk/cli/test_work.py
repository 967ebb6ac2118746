"""`ritornello work`, which runs a shell command for each session."""

import asyncio
import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ritornello.cli import UNREAD
from ritornello.cli.commands import work
from ritornello.errors import LimitExceeded
from ritornello.sync import App, Client
from ritornello_api.security.tokens import new_token
from tests.api.process_table import is_alive
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server
from tests.sdk.apps import connections_of
from tests.sdk.cli.commands import LONG_S, Result, Shell
from tests.sdk.cli.outcomes import finished
from tests.sdk.unreceived import parked
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


SH = ("--", "sh", "-c")


def run(shell: Shell, theme: int, script: str, *options: object) -> Result:
    """Run `work` for one session in a new process, as only a main thread can handle signals."""
    result = finished(shell, "work", theme, "--count", 1, *options, *SH, script)
    assert result.status == 0, result.errors
    return result


def test_attempts_are_limited_by_default(shell: Shell, client: Client, theme: int) -> None:
    client.set_policy(theme, repeat_ms=0)
    job = client.new(theme, after=0)
    assert finished(shell, "work", theme, "--count", 20, *SH, "exit 1").status == 0
    assert client.get(job.id).phase == "parked"


def test_the_exit_status_is_the_verdict(shell: Shell, client: Client, theme: int) -> None:
    client.set_policy(theme, repeat_ms=3_600_000, jitter_permille=0)
    verdicts = {
        "exit 0": ("removed", ""),
        "exit 75": ("stored", "sh exited with status 75"),
        "exit 100": ("parked", "sh exited with status 100"),
        "exit 3": ("failed", "sh exited with status 3"),
        "kill -9 $$": ("failed", "sh was killed by signal 9"),
    }
    for script, (became, reason) in verdicts.items():
        created = client.new(theme, b"x", after=0)
        ((session_id, attempts, result, _, why),) = run(shell, theme, script).rows
        assert (session_id, attempts, result, why) == (created.id, "1", became, reason)
        if became == "removed":
            assert [one.id for one in client.list(theme)] == []
            continue
        view = client.get(created.id)
        (cause,) = view.history
        causes = {"stored": "requested", "parked": "parked", "failed": "failed"}
        assert (cause.cause, cause.reason) == (causes[became], reason)
        assert (view.phase == "parked") == (became == "parked")


def test_a_command_without_the_option_deletes_no_message(
    shell: Shell, client: Client, theme: int
) -> None:
    client.send((theme, "ann"), "said", "hello", start="")
    run(shell, theme, "cat")
    assert parked(client, theme) == [("said", b"hello")]


def test_a_command_can_receive_messages(shell: Shell, client: Client, theme: int) -> None:
    ann = (theme, "ann")
    client.send(ann, "said", "héllo\n", start="")
    client.send(ann, "photo", b"\xff")
    path = run(shell, theme, 'echo "$RITORNELLO_MESSAGES" >&2; exit 100', "--messages").errors
    assert not Path(path.strip()).exists()

    client.unpark(ann)
    run(shell, theme, 'cat "$RITORNELLO_MESSAGES"; exit 75', "--messages")
    view = client.get(ann)
    said, photo = map(json.loads, view.data.splitlines())
    assert (said["number"], said["name"], said["text"]) == (0, "said", "héllo\n")
    assert (photo["data"], "text" in photo) == ("/w==", False)
    assert (view.phase, view.messages) == ("stored", ())


def test_the_runs_of_a_function_are_left_alone(shell: Shell) -> None:
    app = App(shell.url)
    with connections_of(app):
        pack = app.function(name="pack")(lambda: "packed")
        with app.working():
            until_sync(lambda: "pack" in shell.good("functions").out)
        started = pack.start()
        refused = finished(shell, "work", "pack", "--count", 1, "--", "cat")
        assert (refused.status, "pack is a durable function" in refused.errors) == (1, True)
        with app.working():
            assert started.result(timeout=LONG_S) == "packed"


def test_data_is_the_input_and_the_output_is_appended(
    shell: Shell, client: Client, theme: int
) -> None:
    created = client.new(theme, b"ship it\n", key="order-1", after=0)
    script = (
        "cat; echo $RITORNELLO_SESSION $RITORNELLO_THEME $RITORNELLO_KEY $RITORNELLO_EPOCH"
        " $RITORNELLO_ATTEMPTS; echo to people >&2; exit 100"
    )
    result = run(shell, theme, script)
    assert "to people" in result.errors
    found = client.get(created.id)
    text = f"ship it\n{created.id} {theme} order-1 {found.epoch} 1\n"
    assert found.chunks == (b"ship it\n", text.encode())


def test_a_second_failure_prints_a_hint_about_the_input(
    shell: Shell, client: Client, theme: int
) -> None:
    client.set_policy(theme, repeat_ms=0)
    client.new(theme, b"{}", after=0)
    assert "standard error is not appended" not in run(shell, theme, "echo trying; exit 1").errors
    assert "standard error is not appended" in run(shell, theme, "exit 1").errors


def test_a_command_may_ignore_its_input(shell: Shell, client: Client, theme: int) -> None:
    client.new(theme, b"x" * 1_000_000, after=0)
    assert run(shell, theme, "exec <&-; exit 0").rows[0][2] == "removed"


@pytest.mark.parametrize(("status", "expected"), [(0, "removed"), (100, "parked")])
def test_too_much_output_does_not_change_the_verdict(shell, client, theme, status, expected):
    client.new(theme, after=0)
    result = run(shell, theme, f"head -c 3000000 /dev/zero; exit {status}")
    assert result.rows[0][2] == expected
    assert "more than 1 MiB, so it is not appended" in result.errors


def test_a_full_session_does_not_repeat_its_command(
    shell: Shell, client: Client, theme: int
) -> None:
    job = client.new(theme, after="1h")
    with suppress(LimitExceeded):
        while True:
            client.append(job.id, bytes(2**20))
    client.store(job.id, 0)
    result = run(shell, theme, "head -c 1048576 /dev/zero")
    assert result.rows[0][2] == "removed"
    assert "the output is not appended: session_bytes" in result.errors


def test_a_command_that_cannot_be_run_is_reported(
    shell: Shell, client: Client, theme: int, tmp_path: Path
) -> None:
    client.new(theme, after=0)
    script = tmp_path / "script"
    script.write_text("#!/does/not/exist\n")
    script.chmod(0o700)
    out = finished(shell, "work", theme, "--count", 1, "--", script).out
    assert f"cannot run {script}: No such file or directory" in out


def test_outcomes_are_printed_as_json(shell: Shell, client: Client) -> None:
    created = client.new("deliver", key="order-1", after=0)
    script = '[ "$RITORNELLO_THEME_NAME" = deliver ]'
    found = finished(shell, "--json", "work", "deliver", "--count", 1, *SH, script).json
    assert (found["id"], found["became"]) == (created.id, "removed")
    assert found["epoch"] > 0
    assert found["seconds"] > 0
    assert (found["theme_name"], found["key"]) == ("deliver", "order-1")


def test_several_commands_run_at_a_time(
    shell: Shell, client: Client, theme: int, tmp_path: Path
) -> None:
    for _ in range(3):
        client.new(theme, after=0)
    # Each command waits until all three have started.
    script = f"cd {tmp_path}; touch $$; until [ $(ls | wc -l) = 3 ]; do sleep 0.02; done"
    options = ("--concurrency", 3, "--count", 3)
    result = finished(shell, "work", theme, *options, *SH, script)
    assert [row[2] for row in result.rows] == ["removed"] * 3


def test_no_more_sessions_are_taken_than_the_count(
    shell: Shell, client: Client, theme: int
) -> None:
    for _ in range(4):
        client.new(theme, after=0)
    result = run(shell, theme, "sleep 0.1", "--concurrency", 4)
    assert [row[2] for row in result.rows] == ["removed"]
    assert [one.attempts for one in client.list(theme)] == [0, 0, 0]


def test_background_processes_of_a_command_are_not_waited_for(
    shell: Shell, client: Client, theme: int, tmp_path: Path
) -> None:
    client.new(theme, b"x" * 500_000, after=0)
    pid = tmp_path / "pid"
    ((*_, became, seconds, _),) = run(shell, theme, f"sleep 60 2>&- & echo $! > '{pid}'").rows
    try:
        assert became == "removed"
        assert float(seconds) < 20
        assert is_alive(pid.read_text().strip())
    finally:
        os.kill(int(pid.read_text()), signal.SIGKILL)


def test_a_key_with_a_null_byte_fails_the_attempt(shell: Shell, client: Client, theme: int) -> None:
    created = client.new(theme, key="a\0b", after=0)
    result = run(shell, theme, "exit 0")
    assert result.rows[0][2:3] + result.rows[0][4:] == [
        "failed",
        "a\N{REPLACEMENT CHARACTER}b: cannot run sh: embedded null byte",
    ]
    assert "Traceback" not in result.errors
    assert client.get(created.id).history[0].cause == "failed"


def test_it_ends_when_its_reader_closes_the_pipe(shell: Shell, client: Client, theme: int) -> None:
    client.new(theme, after=0)
    with shell.begin("work", theme, "--", "true") as process:
        assert process.stdout is not None
        assert "removed" in process.stdout.readline()
        process.stdout.close()
        assert process.wait(LONG_S) == UNREAD  # though the command has no more output to write
        assert process.stderr is not None
        assert process.stderr.read() == ""


def test_a_full_disk_ends_it(shell: Shell, client: Client, theme: int) -> None:
    client.new(theme, after=0)
    with (
        Path("/dev/full").open("w") as full,
        shell.begin("work", theme, "--", "true", stdout=full) as process,
    ):
        assert process.wait(LONG_S) == 1
        assert process.stderr is not None
        assert process.stderr.read() == "ritornello: [Errno 28] No space left on device\n"


def test_it_ends_if_no_node_answers_at_first(shell: Shell) -> None:
    shell.url = "http://127.0.0.1:1"
    result = finished(shell, "--timeout", "0.3", "work", "7", "--", "true")
    assert (result.status, result.out) == (5, "")
    assert "no answer in time; http://127.0.0.1:1" in result.errors


def test_a_token_without_permission_ends_it(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = new_token()
    with in_a_thread(server(tmp_path, tokens=entry(token, "reader", '["read"]'))) as node:
        shell.url = node.url
        for wrong in ("nonsense", token):  # an invalid token, and one without permission to work
            monkeypatch.setenv("RITORNELLO_TOKEN", wrong)
            result = finished(shell, "work", "7", "--", "true")
            assert (result.status, result.out) == (6, ""), result.errors
            assert result.errors.count("\n") == 1
            assert wrong not in result.errors


def test_a_token_for_one_theme_is_enough(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = new_token()
    tokens = entry(token, "worker", '["operate"]', "themes = [7]")
    monkeypatch.setenv("RITORNELLO_TOKEN", token)
    with in_a_thread(server(tmp_path, tokens=tokens)) as node:
        shell.url = node.url
        shell.good("new", 7)
        assert run(shell, 7, "exit 0").rows[0][2] == "removed"
        assert finished(shell, "work", 8, "--", "true").status == 6


class SlowCommand:
    """A command with a child process. Writes the PIDs of both, and runs until `go_on` exists."""

    def __init__(self, directory: Path) -> None:
        self.pids = directory / "pids"
        self.go_on = directory / "go on"
        self.script = (
            "timeout 300 sleep 300 &"  # makes its own process group
            f" echo $$ $! > '{self.pids}.new'; mv '{self.pids}.new' '{self.pids}';"
            f" until [ -e '{self.go_on}' ]; do sleep 0.02; done;"
            # A SIGTERM just as `timeout` forks would leave its child running.
            " kill -KILL $! -$! 2> /dev/null; echo finished; exit 100"
        )

    @property
    def runs(self) -> bool:
        return any(is_alive(int(one)) for one in self.pids.read_text().split())


@pytest.fixture
def slow(tmp_path: Path) -> SlowCommand:
    return SlowCommand(tmp_path)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_lets_commands_finish(
    shell: Shell, client: Client, theme: int, slow: SlowCommand, number: signal.Signals
) -> None:
    created, other = client.new(theme, after=0), client.new(theme, after=0)
    with shell.begin("work", theme, *SH, slow.script) as process:
        until_sync(slow.pids.exists)
        process.send_signal(number)
        assert process.stderr is not None
        assert "waiting for running commands" in process.stderr.readline()
        slow.go_on.touch()
        out, _ = process.communicate(timeout=LONG_S)
        assert (process.returncode, len(Result(0, out, "").rows)) == (0, 1)
    assert client.get(created.id).chunks == (b"finished\n",)
    assert (client.get(other.id).attempts, client.get(other.id).phase) == (0, "ready")


def test_a_second_signal_ends_commands_and_counts_no_attempt(
    shell: Shell, client: Client, theme: int, slow: SlowCommand
) -> None:
    created = client.new(theme, after=0)
    with shell.begin("work", theme, *SH, slow.script) as process:
        until_sync(slow.pids.exists)
        process.send_signal(signal.SIGTERM)
        assert process.stderr is not None
        process.stderr.readline()
        time.sleep(0.12)  # signals in quick succession count as one
        process.send_signal(signal.SIGTERM)
        out, _ = process.communicate(timeout=LONG_S)
        assert process.returncode == 130
        assert Result(0, out, "").rows[0][2] == "given back"
    until_sync(lambda: not slow.runs)
    view = client.get(created.id)
    assert (view.phase, view.attempts, view.history[0].cause) == ("ready", 0, "shutdown")


def test_a_command_that_exceeds_its_timeout_is_ended(
    shell: Shell, client: Client, theme: int, slow: SlowCommand
) -> None:
    created = client.new(theme, after=0)
    result = run(shell, theme, slow.script, "--handler-timeout", "0.5")
    assert result.rows[0][2] == "failed", result
    assert result.errors == ""
    until_sync(lambda: not slow.runs)
    assert client.get(created.id).history[0].cause == "failed"


def test_child_processes_of_a_command_get_time_to_clean_up(
    shell: Shell, client: Client, theme: int, tmp_path: Path
) -> None:
    """The shell exits at once. Its child redirects its own output, and takes time to clean up."""
    client.new(theme, after=0)
    script = tmp_path / "child"
    begun, saved = tmp_path / "begun", tmp_path / "saved"
    script.write_text(
        f"trap 'sleep 0.3; touch {saved}; exit' TERM; touch {begun}; while :; do sleep 0.02; done\n"
    )
    run(shell, theme, f"sh {script} >/dev/null 2>&1 & wait", "--handler-timeout", "0.5")
    assert begun.exists()
    assert saved.exists()


def test_a_command_that_ignores_sigterm_is_killed(
    shell: Shell, client: Client, theme: int, tmp_path: Path
) -> None:
    client.new(theme, after=0)
    pids = tmp_path / "pids"
    script = f"trap '' TERM; echo $$ > '{pids}'; while :; do sleep 0.05; done"
    run(shell, theme, script, "--handler-timeout", "0.3")
    until_sync(lambda: not is_alive(pids.read_text().strip()))


def test_the_command_of_a_lost_session_is_ended(
    shell: Shell, client: Client, theme: int, slow: SlowCommand
) -> None:
    client.set_policy(theme, lease_ms=1000, repeat_ms=0, jitter_permille=0)
    created = client.new(theme, after=0)
    with shell.begin("work", theme, "--count", 1, *SH, slow.script) as process:
        until_sync(slow.pids.exists)
        process.send_signal(signal.SIGSTOP)  # as if the machine were suspended
        until_sync(lambda: client.get(created.id).phase != "active")
        other = client.take(created.id)
        assert slow.runs
        process.send_signal(signal.SIGCONT)
        out, _ = process.communicate(timeout=LONG_S)
        assert process.returncode == 0
        assert Result(0, out, "").rows[0][2] == "lost"
    until_sync(lambda: not slow.runs)
    assert other.epoch == 2
    other.append(b"; by another")
    assert client.get(created.id).chunks == (b"; by another",)
    other.remove()


@pytest.mark.parametrize("turns", range(6))
async def test_a_command_is_ended_even_if_it_has_just_begun(turns: int) -> None:
    """Cancel at a time when asyncio may not have connected the pipes of the command yet."""
    view: Any = SimpleNamespace(
        id="1", theme=7, theme_name="", key="", epoch=1, attempts=1, data=b""
    )
    running = asyncio.ensure_future(work.run(view, (*SH[1:], "sleep 1000 & sleep 1000")))
    for _ in range(turns):
        await asyncio.sleep(0)
    time.sleep(0.1)  # noqa: ASYNC251 - as if the machine were suspended
    running.cancel()
    async with asyncio.timeout(60):
        await asyncio.wait((running,))
    assert running.cancelled()


def test_the_session_of_a_killed_worker_is_retried(
    shell: Shell, client: Client, theme: int, slow: SlowCommand
) -> None:
    client.set_policy(theme, lease_ms=1000, repeat_ms=0, jitter_permille=0)
    created = client.new(theme, b"x", after=0)
    with shell.begin("work", theme, *SH, slow.script) as process:
        until_sync(slow.pids.exists)
        process.kill()
        process.wait(LONG_S)
    until_sync(lambda: client.get(created.id).phase == "ready")
    view = client.get(created.id)
    assert (view.attempts, view.history[0].cause) == (1, "stale")
    slow.go_on.touch()  # the old command is still running, but its output is lost
    assert run(shell, theme, "cat; exit 0").rows[0][2] == "removed"
    until_sync(lambda: not slow.runs)
