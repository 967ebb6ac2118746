"""A local cluster, as a class and as a command: real processes on this machine."""

import asyncio
import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello import Client
from ritornello.testing.cluster import QUICK
from ritornello.testing.ports import free_ports
from ritornello_api.dev import command as dev_command
from ritornello_api.dev.chaos import ChaosSettings, chaos, minority, plan
from ritornello_api.dev.local_cluster import (
    HOST,
    PORTS_FILE,
    DevError,
    LocalCluster,
    State,
    check_count,
)
from ritornello_api.process.statuses import ExitStatus
from tests.api.commands.disks import run
from tests.api.process_table import children, is_alive
from tests.support.waiting import until

pytestmark = pytest.mark.live


ROOT = Path(__file__).parents[2]
SMALL = (*QUICK, "--http-drain-ms", "0", "--http-leave-min-ms", "0")
FAST_CHAOS = ChaosSettings(
    calm_min_s=0.0, calm_max_s=0.2, away_min_s=0.1, away_max_s=0.5, ready_timeout_s=30.0
)


def cluster_in(directory: Path, **how: object) -> LocalCluster:
    settings: dict[str, object] = {
        "nodes": 1,
        "http_port": 0,
        "arguments": SMALL,
        "environment": {**os.environ, "RITORNELLO_NONSENSE": "1"},  # must be ignored
        **how,
    }
    return LocalCluster(directory, **settings)  # type: ignore[arg-type]


@asynccontextmanager
async def ready(cluster: LocalCluster) -> AsyncIterator[LocalCluster]:
    async with cluster:
        await cluster.wait_until_ready()
        yield cluster


# The class


async def test_a_node_can_be_killed_restarted_and_paused(tmp_path: Path) -> None:
    async with ready(cluster_in(tmp_path)) as cluster:
        node = cluster.nodes["node-1"]
        async with Client(cluster.urls) as client:
            await client.new(7, after=0, key="a")
        await cluster.kill("node-1")
        assert (node.state, node.is_alive) == (State.KILLED, False)
        await cluster.wait_until_ready()  # ignores killed nodes
        assert not await cluster.is_ready("node-1")
        await cluster.restart("node-1")
        await cluster.wait_until_ready("node-1")
        cluster.pause("node-1")
        assert not await cluster.is_ready("node-1")
        cluster.resume("node-1")
        await cluster.wait_until_ready("node-1")
        cluster.pause("node-1")
    # The paused node was stopped cleanly, too.
    assert node.statuses == [-signal.SIGKILL, 0]
    async with ready(cluster_in(tmp_path, nodes=None)) as again:
        assert again.urls == cluster.urls
        async with Client(again.urls) as client:
            assert (await client.get((7, "a"))).key == "a"


@pytest.mark.parametrize("nodes", [-1, 0, 2, 10])
def test_an_invalid_number_of_nodes_is_refused(tmp_path: Path, nodes: int) -> None:
    with pytest.raises(DevError, match="use"):
        LocalCluster(tmp_path / "new", nodes=nodes)
    assert not (tmp_path / "new").exists()
    check_count(11, has_port=False)  # with free ports, there can be more than nine


async def test_a_node_that_exits_is_reported_and_restarted(tmp_path: Path) -> None:
    logged: list[str] = []
    cluster = cluster_in(tmp_path, on_line=lambda node, text: logged.append(f"{node}: {text}"))
    async with ready(cluster):
        node = cluster.nodes["node-1"]
        node.send(signal.SIGKILL)
        await until(lambda: node.statuses and node.is_alive)
        await cluster.wait_until_ready()
        node.send(signal.SIGTERM)
        await until(lambda: node.state is State.FAILED)
    # The node was stopped while it waited for its restart.
    assert (node.state, node.statuses) == (State.STOPPED, [-signal.SIGKILL, 0])
    pattern = r"dev: node-1 exited unexpectedly after [0-9.]+ s, {}; .* restarted in {} s"
    assert any(re.fullmatch(pattern.format("by SIGKILL", "0.5"), line) for line in logged)
    assert any(re.fullmatch(pattern.format("with status 0", "1.0"), line) for line in logged)


async def test_a_node_with_a_damaged_disk_is_not_restarted(tmp_path: Path) -> None:
    logged: list[str] = []
    (tmp_path / "node-1" / "journal").mkdir(parents=True)
    (tmp_path / "node-1" / "journal" / "lock").touch()
    (tmp_path / "node-1" / "state.db").write_bytes(b"damaged")
    cluster = cluster_in(tmp_path, on_line=lambda _, text: logged.append(text))
    async with cluster:
        with pytest.raises(DevError, match="with status 3"):
            await cluster.wait_until_ready()
        node = await cluster.hopeless()
        assert (node.statuses, node.hopeless) == ([ExitStatus.DISK], ExitStatus.DISK)
    assert any(f"recover --data-directory {tmp_path}/node-1" in text for text in logged)


async def test_a_node_is_restarted_until_its_directory_is_free(tmp_path: Path) -> None:
    logged: list[str] = []
    journal = tmp_path / "node-1" / "journal"
    journal.mkdir(parents=True)
    with (journal / "lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        cluster = cluster_in(tmp_path, on_line=lambda _, text: logged.append(text))
        await cluster.start()
        node = cluster.nodes["node-1"]
        await until(lambda: ExitStatus.IN_USE in node.statuses)
    try:
        await cluster.wait_until_ready()
        assert node.hopeless is None
    finally:
        await cluster.stop()
    pattern = (
        r"node-1 exited unexpectedly after [0-9.]+ s, with status 7: another process uses its data "
        r"directory, .*; it is restarted in 0\.5 s"
    )
    assert any(re.fullmatch(pattern, line) for line in logged), logged


async def test_a_peer_port_in_use_is_replaced(tmp_path: Path, monkeypatch) -> None:
    cluster = cluster_in(tmp_path, nodes=3)
    cluster.prepare()
    await cluster.stop()
    port = cluster.nodes["node-2"].peer_port
    with socket.socket() as taken:
        taken.bind((HOST, port))
        taken.listen()
        create = socket.create_server  # on macOS, it can succeed although the port is in use
        monkeypatch.setattr(
            socket, "create_server", lambda at: socket.socket() if at[1] == port else create(at)
        )
        again = cluster_in(tmp_path, nodes=None)
        again.prepare()
        await again.stop()
    assert again.nodes["node-2"].peer_port != port
    assert again.nodes["node-1"].peer_port == cluster.nodes["node-1"].peer_port


async def test_clusters_share_no_port_while_their_nodes_are_down(tmp_path, monkeypatch):
    # 54 random ports of 150 are almost never all different.
    monkeypatch.setattr("ritornello_api.dev.local_cluster.PORTS", range(20_000, 20_150))
    clusters = [cluster_in(tmp_path / name, nodes=9) for name in "abc"]
    for cluster in clusters:
        cluster.prepare()
    nodes = [node for cluster in clusters for node in cluster.nodes.values()]
    ports = [port for node in nodes for port in (node.http_port, node.peer_port)]
    monkeypatch.setattr("ritornello.testing.ports._PORTS", ports)
    free = free_ports(1)
    for cluster in clusters:
        await cluster.stop()
    assert (len(set(ports)), free) == (54, [])


async def test_a_directory_has_one_cluster_of_a_fixed_size(tmp_path: Path) -> None:
    first = cluster_in(tmp_path, nodes=3)
    first.prepare()
    with pytest.raises(DevError, match=r"runs in .* already"):
        cluster_in(tmp_path).prepare()
    await first.stop()
    with pytest.raises(DevError, match="a cluster of 3 nodes, not of 5"):
        cluster_in(tmp_path, nodes=5).prepare()
    (tmp_path / PORTS_FILE).write_text('{"mine": 1}', encoding="utf-8")
    with pytest.raises(DevError, match="use another directory"):
        cluster_in(tmp_path).prepare()
    (tmp_path / PORTS_FILE).write_text("{", encoding="utf-8")
    with pytest.raises(DevError, match="remove it"):
        cluster_in(tmp_path).prepare()


async def test_a_node_that_does_not_stop_is_killed(tmp_path: Path) -> None:
    logged: list[str] = []
    cluster = cluster_in(tmp_path, on_line=lambda _, text: logged.append(text))
    async with ready(cluster):
        node = cluster.nodes["node-1"]
        assert node.process is not None
        os.kill(node.process.pid, signal.SIGSTOP)  # `node.state` is still RUNNING
        await cluster.stop(timeout_s=0.3)
    assert node.statuses == [-signal.SIGKILL]
    assert any("node-1" in line and "KILLED" in line for line in logged)


# Chaos


@given(st.integers(), st.integers(3, 9))
def test_a_seed_determines_the_chaos_and_a_majority_survives(seed: int, count: int) -> None:
    names = [f"node-{number}" for number in range(1, count + 1)]
    settings = ChaosSettings()
    first, second = (plan(seed, names, settings) for _ in range(2))
    for _ in range(20):
        event = next(first)
        assert event == next(second)
        assert 1 <= len(set(event.victims)) == len(event.victims) <= minority(count)
        assert set(event.victims) <= set(names)
        assert settings.calm_min_s <= event.after_s <= settings.calm_max_s
        assert settings.away_min_s <= event.for_s <= settings.away_max_s


@pytest.mark.parametrize("count", [1, 2])
def test_chaos_needs_three_nodes(count: int) -> None:
    with pytest.raises(DevError, match="three nodes"):
        next(plan(1, ["a", "b"][:count], ChaosSettings()))


async def test_work_goes_on_through_chaos(tmp_path: Path) -> None:
    logged: list[str] = []
    cluster = cluster_in(tmp_path, nodes=3)
    async with ready(cluster), Client(cluster.urls) as client:
        happening = asyncio.ensure_future(chaos(cluster, 5, logged.append, FAST_CHAOS))
        for number in range(12):
            await client.new(7, after=0, key=f"key-{number}")
            await asyncio.sleep(0.1)
        await until(lambda: len(logged) >= 6)
        happening.cancel()
        await asyncio.wait([happening])
        for node in cluster.nodes.values():
            if node.state is not State.RUNNING:
                await cluster.restart(node.name)
        await cluster.wait_until_ready()
        found = [one.key async for one in client.list(7)]
        assert found == [f"key-{number}" for number in range(12)]
    assert {"killed", "paused"} <= {line.split()[2] for line in logged}


# The command


@asynccontextmanager
async def command(
    directory: Path, *words: str, **more: str
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run `dev` as a module, from another directory."""
    environment = {name: one for name, one in os.environ.items() if "COLOR" not in name}
    start = (sys.executable, "-m", "ritornello_api.main", "dev", "--directory", str(directory))
    process = await asyncio.create_subprocess_exec(
        *start,
        *words,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        cwd=directory.parent,
        env={**environment, "PYTHONPATH": str(ROOT), **more},
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def read_until(process: asyncio.subprocess.Process, pattern: str) -> list[str]:
    assert process.stdout is not None
    lines: list[str] = []
    async with asyncio.timeout(60):
        while not lines or not re.search(pattern, lines[-1]):
            line = await process.stdout.readline()
            assert line, lines
            lines.append(line.decode().rstrip("\n"))
    return lines


async def rest_of(process: asyncio.subprocess.Process) -> list[str]:
    assert process.stdout is not None
    async with asyncio.timeout(60):
        lines = (await process.stdout.read()).decode().splitlines()
        await process.wait()
    return lines


async def test_the_command_prints_working_addresses_and_stops_cleanly(tmp_path: Path) -> None:
    async with command(tmp_path / "dev", "--http-port", "0", "--", *SMALL) as process:
        lines = await read_until(process, r"ready after")
        assert re.fullmatch(r"dev   open http://\S+ in a browser to see the console", lines[0])
        assert lines[1] == f"dev   a cluster of 3 nodes in {tmp_path}/dev"
        urls = [found[0] for line in lines[2:5] if (found := re.search(r"http://\S+", line))]
        assert len(urls) == 3
        curls = [line.removeprefix("dev").strip() for line in lines if " curl " in line]
        assert len(curls) == 2
        answer = b""
        for line in curls:  # exactly as printed
            curl = await asyncio.create_subprocess_shell(
                f"{line} --silent --show-error --fail", stdout=subprocess.PIPE
            )
            answer, _ = await curl.communicate()
            assert curl.returncode == 0, line
        # The session waits for a worker, and is not held by `curl`.
        assert [one["phase"] for one in json.loads(answer)["sessions"]] == ["ready"]
        process.send_signal(signal.SIGINT)
        last = await rest_of(process)
    assert process.returncode == 0
    assert last[-1] == "dev   stopped"
    assert not [line for line in [*lines, *last] if "\033" in line]
    for name in ("node-1", "node-2", "node-3"):
        # The log lines of the nodes are printed unchanged.
        begins = re.compile(rf"\d\d:\d\d:\d\d\.\d{{3}} \[(info|warning) *\] {name} ")
        assert [line for line in last if begins.match(line) and "has stopped" in line]
    known = re.compile(r"dev  |\d\d:\d\d:\d\d\.\d{3} \[\w+ *\] node-\d ")
    assert [line for line in [*lines, *last] if not known.match(line)] == []


async def test_a_second_ctrl_c_hurries(tmp_path: Path) -> None:
    words = ("--nodes", "1", "--http-port", "0", "--", *SMALL)
    async with command(tmp_path / "dev", *words, FORCE_COLOR="1") as process:
        coloured = await read_until(process, r"ready after")
        (child,) = children(process.pid)
        os.kill(child, signal.SIGSTOP)  # a suspended node cannot stop
        process.send_signal(signal.SIGINT)
        await read_until(process, r"stopping all nodes")
        process.send_signal(signal.SIGINT)
        lines = await rest_of(process)
    assert process.returncode == 0
    assert all("\033[" in line for line in coloured)
    assert not [line for line in coloured if line.startswith("node-1 |")]
    assert any("stopping at once" in line for line in lines)
    assert any("node-1" in line and "KILLED" in line for line in lines)
    assert not is_alive(child)


def test_chaos_fails_if_the_cluster_does_not_recover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster gets 0 s to become ready again after a kill, so the command fails at once."""
    settings = ChaosSettings(0.0, 0.0, 0.0, 0.0, ready_timeout_s=0.0)
    monkeypatch.setattr(dev_command, "let_happen", partial(chaos, settings=settings))
    words = ("--http-port", "0", "--chaos", "--seed", "3", "--", *SMALL)
    result = run("dev", "--directory", tmp_path, *words)
    assert result.exit_code == ExitStatus.UNEXPECTED
    assert "does not recover" in result.stderr
    assert "chaos, seed 3: " in result.stdout
    assert result.stdout.endswith("dev   stopped\n")


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (("--nodes", "2"), "two nodes are no safer than one"),
        (("--nodes", "1", "--chaos", "--http-port", "0"), "use --nodes 3"),
        (("--seed", "1"), "--seed requires --chaos"),
        (("--http-port", "70000"), "70000"),
        (
            ("--nodes", "1", "--http-port", "0", "--", "--http-ping-ms", "1"),
            "node-1 | error: flag --http-ping-ms: ",
        ),
    ],
)
def test_the_command_refuses_invalid_flags(
    tmp_path: Path, words: tuple[str, ...], says: str
) -> None:
    result = run("dev", "--directory", tmp_path, *words)
    assert result.exit_code == ExitStatus.SETTINGS
    assert says in result.output


def test_the_command_names_the_port_that_is_in_use(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind((HOST, 0))
        taken.listen()
        port = taken.getsockname()[1]
        result = run("dev", "--directory", tmp_path, "--http-port", str(port))
    assert result.exit_code == ExitStatus.LISTEN
    assert f"port {port} of {HOST} is in use, and node-1 needs it; use another" in result.stderr
