"""Downloads of the whole state."""

import asyncio
import os
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import ClientPayloadError, ClientSession

from ritornello_api.routes.cluster import snapshots
from ritornello_cluster.checkpoints import Checkpoints, CheckpointSettings
from ritornello_cluster.storage.errors import DiskError, DiskFullError
from ritornello_cluster.storage.state_file import StateFile
from tests.api.http.client import client as http_client
from tests.api.http.client import token_holders
from tests.api.http.listing import new
from tests.api.http.raw import Slow
from tests.api.servers import HTTP, REPLICA, Running, server
from tests.cluster.nodes import copies as copies_in
from tests.cluster.storage.state_files import verify
from tests.support.waiting import until

pytestmark = pytest.mark.live


SNAPSHOT = "/v1/cluster/snapshot"
MIB = 1 << 20


async def download(client: ClientSession, path: Path) -> int:
    """Download the state to a file, and return the state's log index."""
    async with client.get(SNAPSHOT) as answer:
        assert answer.status == 200, await answer.text()
        assert answer.content_type == "application/vnd.sqlite3"
        data = await answer.read()
        assert answer.content_length == len(data)
        index = int(answer.headers["Ritornello-Applied-Index"])
        assert answer.content_disposition is not None
        assert answer.content_disposition.filename == f"state-{index}.db"
    await asyncio.to_thread(path.write_bytes, data)
    return index


def cluster_id(running: Running) -> str:
    return running.server.settings.node.cluster_id


def copies(running: Running) -> list[str]:
    return copies_in(running.server.settings.node.data_directory)


async def test_a_snapshot_is_an_sqlite_file(
    running: Running, client: ClientSession, tmp_path: Path
) -> None:
    for number in range(50):
        await new(client, key=f"order-{number}")
    index = await download(client, tmp_path / "copy.db")
    with closing(sqlite3.connect(tmp_path / "copy.db")) as database:
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        assert database.execute("SELECT count(*) FROM sessions").fetchone() == (50,)
        assert database.execute("SELECT applied_index FROM cluster").fetchone() == (index,)
    await until(lambda: not copies(running))


async def test_a_node_can_load_a_snapshot(
    running: Running, client: ClientSession, tmp_path: Path
) -> None:
    made = [await new(client, data=b"data %d" % number) for number in range(20)]
    path = str(tmp_path / "copy.db")
    index = await download(client, tmp_path / "copy.db")
    assert verify(path, cluster_id(running)).session_count == 20
    file = StateFile.open(path, cluster_id(running))
    assert file is not None
    with closing(file):
        machine = file.load_machine()
    assert machine.applied_index == index
    session = machine.session(int(made[7], 16))
    assert session is not None
    assert session.data == b"data 7"


async def test_a_snapshot_has_all_acknowledged_changes(
    running: Running, client: ClientSession, tmp_path: Path
) -> None:
    """This holds even if the last checkpoint is older than the changes."""
    for number in range(6):  # the snapshot of a new node is empty
        index = await download(client, tmp_path / "copy.db")
        assert verify(str(tmp_path / "copy.db"), cluster_id(running)).session_count == number
        assert index <= running.front.gateway.applied_index
        await new(client)


async def test_a_head_request_leaves_no_copy(running: Running, client: ClientSession) -> None:
    await new(client)
    async with client.head(SNAPSHOT) as answer:
        assert answer.status == 200
        assert int(answer.headers["Content-Length"]) > 0
        assert await answer.read() == b""
    await until(lambda: not copies(running))


async def test_a_snapshot_is_consistent_under_load(
    running: Running, client: ClientSession, tmp_path: Path
) -> None:
    """Each transaction creates two sessions, so every copy must have an even number."""

    async def pairs() -> None:
        for number in range(10_000):
            both = [{"op": "new", "theme": 7, "key": f"{number}-{one}"} for one in "ab"]
            fields = {"operations": [{**one, "repeat_after": 0} for one in both]}
            async with client.post("/v1/txn", json=fields) as answer:
                assert answer.status == 200, await answer.text()

    working = asyncio.ensure_future(pairs())
    for _ in range(5):
        await download(client, tmp_path / "copy.db")
        assert verify(str(tmp_path / "copy.db"), cluster_id(running)).session_count % 2 == 0
        assert not working.done()
    working.cancel()
    await asyncio.gather(working, return_exceptions=True)


async def add_large_sessions(client: ClientSession) -> None:
    """Create more data than the buffers of a connection hold."""
    for _ in range(16):
        await new(client, data=os.urandom(MIB))


async def test_only_one_snapshot_is_sent_at_a_time(running: Running, client: ClientSession) -> None:
    await add_large_sessions(client)
    with closing(Slow(running, SNAPSHOT).socket) as slow:
        await until(lambda: copies(running))
        async with client.get(SNAPSHOT) as answer:
            assert answer.status == 429
            assert int(answer.headers["Retry-After"]) > 0
            problem = await answer.json()
            assert (problem["code"], problem["retryable"]) == ("overloaded", True)
        slow.close()
    # The copy is deleted when its client has disconnected.
    await until(lambda: not copies(running))
    async with asyncio.timeout(60):
        while True:  # the node may still refuse, for a moment after the copy has gone
            async with client.get(SNAPSHOT) as answer:
                if answer.status == 200:
                    assert len(await answer.read()) > 16 * MIB
                    break
                assert answer.status == 429
            await asyncio.sleep(0.01)
    await until(lambda: not copies(running))


async def test_a_client_that_does_not_read_is_disconnected(tmp_path: Path) -> None:
    http = replace(HTTP, request_timeout_ms=500)
    async with server(tmp_path, http=http) as running, ClientSession(running.url) as client:
        await add_large_sessions(client)
        slow = Slow(running, SNAPSHOT)
        with closing(slow.socket):
            await until(lambda: copies(running))
            await until(lambda: not copies(running))
            received = 0
            while piece := await slow.read():
                received += len(piece)
            assert received < 16 * MIB  # the download is incomplete


async def test_a_download_that_takes_too_long_is_ended(
    running: Running, client: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "DOWNLOAD_MAX_S", 0.5)
    await add_large_sessions(client)
    async with client.get(SNAPSHOT) as answer:
        await asyncio.sleep(0.6)
        with pytest.raises((ClientPayloadError, ConnectionError)):
            await answer.read()
    await until(lambda: not copies(running))


async def test_a_checkpoint_that_takes_too_long_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = replace(REPLICA, checkpoint=CheckpointSettings(interval_ms=600_000))
    async with server(tmp_path, replica=replica) as running, ClientSession(running.url) as client:
        await new(client)
        with monkeypatch.context() as patch:
            patch.setattr(snapshots, "CHECKPOINT_TIMEOUT_MS", 50)
            patch.setattr(Checkpoints, "begin", lambda _: None)
            async with client.get(SNAPSHOT) as answer:
                assert answer.status == 503
                assert (await answer.json())["retryable"]
        async with client.get(SNAPSHOT) as answer:
            assert answer.status == 200


async def test_a_checkpoint_that_waits_for_space_is_not_called_overload(
    client: ClientSession, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(file: StateFile, *_: object) -> None:
        raise DiskError.of(file.path, "write", OSError(28, os.strerror(28)))

    with monkeypatch.context() as patch:
        patch.setattr(snapshots, "CHECKPOINT_TIMEOUT_MS", 50)
        patch.setattr(StateFile, "commit", refuse)
        await new(client)
        await client.head(SNAPSHOT)  # begins a checkpoint
        await until(lambda: "waits until the disk has space" in caplog.text)
        async with client.get(SNAPSHOT) as answer:
            problem = await answer.json()
    assert (answer.status, problem["code"]) == (507, "copy_failed")
    assert "free some space" in problem["detail"]


@pytest.mark.parametrize(("number", "status"), [(28, 507), (5, 503)])
async def test_an_error_of_the_disk_is_reported_and_the_next_snapshot_works(
    client: ClientSession,
    monkeypatch: pytest.MonkeyPatch,
    number: int,
    status: int,
) -> None:
    def refuse(_: StateFile, path: str) -> None:
        raise DiskError.of(path, "write", OSError(number, os.strerror(number)))

    assert isinstance(DiskError.of("", "", OSError(28, "")), DiskFullError)
    with monkeypatch.context() as patch:
        patch.setattr(StateFile, "copy", refuse)
        async with client.get(SNAPSHOT) as answer:
            assert answer.status == status
            problem = await answer.json()
            assert problem["code"] == "copy_failed"
            assert "state.db" not in problem["detail"]  # clients must not see the node's paths
    async with client.get(SNAPSHOT) as answer:
        assert answer.status == 200


async def test_a_snapshot_needs_an_admin_token_for_all_themes(tmp_path: Path) -> None:
    rights = {"all": "admin", "some": 'admin ["7"]', "worker": "operate"}
    async with (
        token_holders(tmp_path, **rights) as (running, *holders),
        http_client(running) as nobody,
    ):
        assert [(await one.get(SNAPSHOT)).status for one in (*holders, nobody)] == [
            200,
            403,
            403,
            401,
        ]


async def test_any_node_can_send_a_snapshot(tmp_path: Path, nodes: list[Running]) -> None:
    async with ClientSession(nodes[0].url) as client:
        for _ in range(5):
            await new(client)
    for running in nodes:
        path = tmp_path / f"{running.node_id}.db"
        async with ClientSession(running.url) as client:
            await download(client, path)
        assert verify(str(path), cluster_id(running)).session_count == 5
