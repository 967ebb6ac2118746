"""Clusters of real processes: they can be controlled, and leave nothing behind."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import ritornello.sync
from ritornello.testing import Cluster, NodeFailed
from tests.api.process_table import PROC
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


THEME = 7


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    found = Cluster(3)
    with ThreadPoolExecutor(1) as pool:  # the nodes must keep running when this thread ends
        pool.submit(found.start).result()
    yield found
    found.stop()


@pytest.fixture
def client(cluster: Cluster) -> Iterator[ritornello.sync.Client]:
    with cluster.sync_client() as found:
        yield found


def processes(directory: Path) -> list[int]:
    """Return the processes that have a directory in their command line."""
    found: list[int] = []
    for one in PROC.glob("[0-9]*"):
        try:
            if os.fsencode(directory) in (one / "cmdline").read_bytes():
                found.append(int(one.name))
        except OSError:
            continue  # the process has ended meanwhile
    return found


def do_and_check(client: ritornello.sync.Client, key: str) -> None:
    client.new(THEME, b"survive", key=key, after=0)
    with client.take((THEME, key)) as session:
        assert session.data == b"survive"
        session.remove()


@pytest.mark.parametrize("how", ["kill", "stop_node"])
def test_a_leader_can_be_stopped_and_restarted(
    cluster: Cluster, client: ritornello.sync.Client, how: str
) -> None:
    client.new(THEME, b"kept", key="kept", after=0)
    leader = cluster.leader()
    assert getattr(cluster, how)(leader) in {None, 0}
    with pytest.raises(NodeFailed, match="is not running: `restart` it"):
        cluster.kill(leader)
    assert cluster.leader() != leader
    do_and_check(client, "meanwhile")
    cluster.restart(leader)
    with ritornello.sync.Client(cluster.urls[leader]) as again:
        assert again.get((THEME, "kept")).data == b"kept"
    client.remove((THEME, "kept"))


def test_a_leader_can_be_paused_and_continued(cluster: Cluster) -> None:
    leader = cluster.leader()
    cluster.pause(leader)
    try:
        other = cluster.leader()
        assert other != leader
        with ritornello.sync.Client(cluster.urls[other]) as client:
            do_and_check(client, "paused")
    finally:
        cluster.go_on(leader)
    with ritornello.sync.Client(cluster.urls[leader]) as again:
        do_and_check(again, "again")


def test_faults_affect_each_node(cluster: Cluster) -> None:
    for number, url in enumerate(cluster.urls):
        with ritornello.sync.Client(url) as client, cluster.faults.drop(of="new") as fault:
            client.new(THEME, key=f"{number}", after=0)
        assert fault.happened == 1
    with cluster.sync_client() as client:
        assert len(list(client.list(THEME))) == 3
        cluster.faults.cut()
        for session in list(client.list(THEME)):
            client.remove(session.id)


def test_a_node_that_does_not_start_says_why(tmp_path: Path) -> None:
    with pytest.raises(NodeFailed, match="no-such-flag"):
        Cluster(1, directory=tmp_path, flags=("--no-such-flag",)).start()
    assert processes(tmp_path) == []


def test_only_local_settings_come_from_the_environment(tmp_path, monkeypatch):
    for name in ("CONFIG", "NODE_PEERS", "NODE_BIND", "OPERATION_TRACING"):
        monkeypatch.setenv(f"RITORNELLO_{name}", "a node would refuse this")
    monkeypatch.setenv("RITORNELLO_OPERATION_TRACING_ENDPOINT", "and this")
    with Cluster(1, directory=tmp_path / "starts"):
        pass
    monkeypatch.setenv("RITORNELLO_OPERATION_LOG_LEVEL", "loud")
    with pytest.raises(NodeFailed, match="RITORNELLO_OPERATION_LOG_LEVEL"):
        Cluster(1, directory=tmp_path / "fails").start()


def test_a_cluster_stops_its_processes(tmp_path: Path) -> None:
    with Cluster(1, directory=tmp_path) as one, one.sync_client() as client:
        client.new(THEME, after=0)
        assert len(processes(tmp_path)) == 1
        assert list(one.logs) == ["node-0"]
        assert one.logs["node-0"]
        one.pause(0)
    assert processes(tmp_path) == []
    one.stop()
    with pytest.raises(RuntimeError, match="create another one"):
        one.start()


def test_a_cluster_that_has_not_started_says_what_to_do(tmp_path: Path) -> None:
    one = Cluster(1, directory=tmp_path)
    assert one.urls == []
    with pytest.raises(RuntimeError, match="context manager"):
        one.faults.cut()
    one.stop()


def test_a_cluster_ends_with_the_process_that_has_started_it(tmp_path: Path) -> None:
    """The nodes exit even if the process that started them is killed."""
    says = (
        "import os, pathlib, ritornello.testing\n"
        f"ritornello.testing.Cluster(1, directory=pathlib.Path({str(tmp_path)!r})).start()\n"
        "os.kill(os.getpid(), 9)"
    )
    done = subprocess.run([sys.executable, "-c", says], timeout=60, check=False)  # noqa: S603
    assert done.returncode == -signal.SIGKILL
    assert (tmp_path / "node-0").is_dir()
    until_sync(lambda: not processes(tmp_path))


@pytest.mark.parametrize("nodes", [-1, 0, 2])
def test_an_invalid_number_of_nodes_is_refused(nodes: int) -> None:
    with pytest.raises(ValueError, match="it must be 1, or at least 3"):
        Cluster(nodes)
