"""Runs the webhooks example with real processes, and checks what its README says."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from examples.webhooks.events import Event, NoHistoryError, read_history
from examples.webhooks.producer import idempotency_key, session_key
from examples.webhooks.receiver import is_poisoned
from tests.api.process_table import children, command, is_alive
from tests.api.processes import processes
from tests.support.waiting import until

pytestmark = pytest.mark.needs("git")


ROOT = Path(__file__).parents[2]
EVENT = Event("run", "c", "k", 1, "", "", "")


def git(repository: Path, *arguments: str) -> None:
    command = ["git", "-C", str(repository), "-c", "user.name=n", "-c", "user.email=e"]
    subprocess.run([*command, *arguments], check=True, capture_output=True)  # noqa: S603 - our own words


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """A git history with 60 changes of 30 files, some of which are poisoned."""
    found = tmp_path / "history"
    found.mkdir()
    git(found, "init", "-q")
    for number in range(2):
        for customer in ("one", "two", "three"):
            for name in range(10):
                path = found / customer / f"file {name}"
                path.parent.mkdir(exist_ok=True)
                path.write_text(f"{number}", encoding="utf-8")
        git(found, "add", "-A")
        git(found, "commit", "-q", "-m", f"change {number}")
    return found


@contextlib.asynccontextmanager
async def example(folder: Path, *arguments: str) -> AsyncIterator[Process]:
    """Run the example in its own process group, with temporary files below `folder`."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "examples.webhooks", "--http-port", "0", *arguments),
        cwd=ROOT,
        env={**os.environ, "TMPDIR": str(folder)},
        stdout=PIPE,
        stderr=STDOUT,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def run(folder: Path, *arguments: str) -> tuple[int, str]:
    async with example(folder, *arguments) as process, asyncio.timeout(200):
        output, _ = await process.communicate()
        return process.returncode or 0, output.decode()


async def read_until(process: Process, pattern: str) -> str:
    """Read the output until it matches the pattern, and return it."""
    assert process.stdout is not None
    output = ""
    async with asyncio.timeout(200):
        while not re.search(pattern, output):
            line = await process.stdout.readline()
            assert line, output
            output += line.decode()
    return output


def leftovers(folder: Path) -> list[Path]:
    """The temporary folders that still exist."""
    return list(folder.glob("ritornello-*"))


async def wait_for_end(process: Process) -> tuple[int, str]:
    assert process.stdout is not None
    async with asyncio.timeout(60):
        output = (await process.stdout.read()).decode()
        return await process.wait(), output


def test_read_history_returns_all_changes_in_order(repository: Path) -> None:
    events = read_history(repository, 1000, "run")
    assert len(events) == 60
    assert [event.number for event in events if event.key == "one/file 3"] == [1, 2]
    assert {event.customer for event in events} == {"one", "two", "three"}
    assert any(is_poisoned(event.key) for event in events)


def test_a_folder_without_a_git_history_is_refused(tmp_path: Path) -> None:
    with pytest.raises(NoHistoryError, match="no git history"):
        read_history(tmp_path, 10, "run")


def test_each_event_has_its_own_idempotency_key() -> None:
    long = replace(EVENT, key="ü/" * 2000)
    others = [
        EVENT,
        replace(EVENT, number=2),
        replace(EVENT, run="other"),
        replace(EVENT, key="l"),
        long,
        replace(long, number=2),
        replace(long, key="x" + long.key),
    ]
    found = [idempotency_key(one) for one in others]
    assert len(set(found)) == len(others)
    assert all(key.isascii() and len(key) <= 256 for key in found)


def test_a_session_key_is_unique_and_short_for_any_length() -> None:
    keys = ["k", "k" * 256, "k" * 257, "x" + "k" * 257, "ü" * 128, "ü" * 129, "xü" * 200]
    found = [session_key(key) for key in keys]
    assert found[:2] == keys[:2]
    assert len(set(found)) == len(keys)
    assert all(len(key.encode()) <= 256 for key in found)


@pytest.mark.first
async def test_all_events_arrive_while_nodes_are_killed(repository: Path, tmp_path: Path) -> None:
    how = ("--per-second", "10", "--trouble", "0.4", "--once", "--chaos", "--seed", "1")
    status, output = await run(tmp_path, "--repository", str(repository), *how)
    assert status == 0, output
    assert re.search(r"chaos: node-\d.* (killed|paused) ", output), output
    assert "60 of 60 events arrived at least once" in output
    assert "[worker-2] examples.webhooks.worker:app handles webhooks" in output
    assert "Ctrl-C" not in output
    assert "keys, so their events are parked" in output
    assert "the events of each key arrived in order" in output
    assert "no two workers had the same session at once" in output
    assert not leftovers(tmp_path)


async def test_the_next_run_also_delivers_events_of_an_interrupted_one(
    repository: Path, tmp_path: Path
) -> None:
    """The first run is interrupted while many events are stored. The next run adds more."""
    async with processes(tmp_path / "cluster", 1) as (_, node):
        place = ("--repository", str(repository), "--urls", node.url)
        pace = ("--per-second", "200", "--trouble", "1")
        async with example(tmp_path, *place, *pace) as process:
            await read_until(process, "stored +[1-9]")
            os.killpg(process.pid, signal.SIGINT)
            status, output = await wait_for_end(process)
            assert status == 0, output
        status, output = await run(tmp_path, *place, "--trouble", "0", "--once")
        assert status == 0, output
        assert "60 of 60 events arrived at least once" in output
        assert "an earlier run was interrupted" in output
        assert "events of an earlier run arrived" in output


async def test_ctrl_c_stops_the_example_while_the_cluster_starts(
    repository: Path, tmp_path: Path
) -> None:
    directory = tmp_path / "cluster"
    place = ("--directory", str(directory), "--repository", str(repository), "--nodes", "1")
    async with example(tmp_path, *place) as process:
        await until((directory / "node-1").exists)
        os.killpg(process.pid, signal.SIGINT)
        status, output = await wait_for_end(process)
        assert status == 0, output
        assert "stopping" in output
        assert "nodes are ready" not in output


async def test_a_second_ctrl_c_hurries(repository: Path, tmp_path: Path) -> None:
    """The suspended node would delay an orderly stop."""
    async with example(tmp_path, "--nodes", "1", "--repository", str(repository)) as process:
        await read_until(process, "nodes are ready")
        (node,) = [pid for pid in children(process.pid) if "serve" in command(pid)]
        os.kill(node, signal.SIGSTOP)
        os.killpg(process.pid, signal.SIGINT)
        await read_until(process, "again to stop at once")
        os.killpg(process.pid, signal.SIGINT)
        status, output = await wait_for_end(process)
        assert status == 0, output
        assert "stopping at once" in output
        assert "Traceback" not in output


async def test_a_second_signal_restarts_no_node(repository: Path, tmp_path: Path) -> None:
    """SIGTERM for a process group arrives twice, because `make` passes it on."""
    pace = ("--per-second", "1", "--repository", str(repository), "--nodes", "1")
    async with example(tmp_path, *pace) as process:
        await read_until(process, "stored +[1-9]")
        (node,) = [pid for pid in children(process.pid) if " serve " in command(pid)]
        worker = next(pid for pid in children(process.pid) if "webhooks.worker" in command(pid))
        os.kill(worker, signal.SIGSTOP)  # so the node ends while the example waits for a worker
        process.terminate()
        await read_until(process, "again to stop at once")
        process.terminate()
        await until(lambda: not is_alive(node))
        status, output = await wait_for_end(process)
        assert status == 0, output
        assert "restarted" not in output


async def test_no_process_outlives_the_example(repository: Path, tmp_path: Path) -> None:
    pace = ("--per-second", "1", "--repository", str(repository), "--nodes", "1")
    async with example(tmp_path, *pace) as process:
        await read_until(process, "stored +[1-9]")
        left = children(process.pid)
        modules = " ".join(map(command, left))
        assert len(left) == 4, modules
        assert "webhooks.receiver" in modules
        assert "webhooks.worker" in modules
        process.kill()
        await until(lambda: not any(map(is_alive, left)))


async def test_a_port_in_use_is_an_error(repository: Path, tmp_path: Path) -> None:
    server = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        place = ("--repository", str(repository), "--http-port", str(port))
        status, output = await run(tmp_path, *place)
    assert status == 1
    assert f"port {port} of 127.0.0.1 is in use" in output
    assert "--http-port N" in output


async def test_an_event_that_the_cluster_refuses_stops_the_example(
    repository: Path, tmp_path: Path
) -> None:
    """If the example continued with events of other keys, the error could go unnoticed."""
    async with processes(tmp_path / "cluster", 1) as (_, node):
        async with aiohttp.ClientSession(node.url, raise_for_status=True) as http:
            await http.patch("/v1/cluster/limits", json={"key_bytes": 4})
        place = ("--repository", str(repository), "--urls", node.url)
        status, output = await run(tmp_path, *place, "--once")
    assert status == 1, output
    assert "was refused" in output


@pytest.mark.parametrize(
    ("given", "wanted"), [("", False), ("0", False), ("no", False), ("1", True), ("yes", True)]
)
def test_make_run_passes_chaos_on(given: str, wanted: bool) -> None:
    words = ["make", "--dry-run", "run", f"CHAOS={given}"]
    found = subprocess.run(words, cwd=ROOT, check=True, capture_output=True, text=True)  # noqa: S603 - our own words
    assert ("--chaos" in found.stdout) is wanted
