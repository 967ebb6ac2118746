"""A node with damaged or missing files refuses to start, and names the file."""

import asyncio
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from copy import deepcopy
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.api.commands.disks import flip
from tests.crash.clients import Load
from tests.crash.history import History
from tests.crash.processes import NAMES, Cluster, Server
from tests.crash.server import Status

pytestmark = pytest.mark.live


SEGMENT_BYTES = 16 << 10  # small, so that there are soon several segments


class KilledNode(NamedTuple):
    """The files of a killed node, and the history of its clients."""

    files: Path
    history: History


@pytest.fixture(scope="module")
def killed_node(tmp_path_factory: pytest.TempPathFactory) -> KilledNode:
    """A node with a checkpoint, and a journal that begins after the first entries."""
    return asyncio.run(_make_killed_node(tmp_path_factory.mktemp("killed_node")))


async def _make_killed_node(directory: Path) -> KilledNode:
    async with Cluster(directory, NAMES[:1], segment_bytes=SEGMENT_BYTES) as cluster:
        (server,) = cluster
        await cluster.start()
        async with Load(cluster, 1, writers=2, workers=1):
            await cluster.progress(400)
            while len(segments(server)) < 3:  # noqa: ASYNC110 - files have no events
                await asyncio.sleep(0.01)
            server.kill()
            await server.wait_ended()
        return KilledNode(server.directory, cluster.history)


def segments(server: Server) -> list[Path]:
    return sorted((server.directory / "journal").glob("segment-*"))


def damaged_segment(server: Server) -> str:
    path = segments(server)[0]
    flip(path, 600)  # a byte in the first frame; other frames follow it
    return path.name


def missing_segment(server: Server) -> str:
    path = segments(server)[1]
    path.unlink()
    return path.name


def damaged_state(server: Server) -> str:
    path = server.directory / "state.db"
    for offset in range(1_000, path.stat().st_size, 16 << 10):  # each page
        flip(path, offset + 8_000)
    return path.name


def changed_state(server: Server) -> str:
    """The changed record is still well formed."""
    path = server.directory / "state.db"
    with closing(sqlite3.connect(path)) as connection, connection:
        changed = connection.execute("UPDATE sessions SET revision = revision + 1")
        assert changed.rowcount
    return path.name


def emptied_state(server: Server) -> str:
    path = server.directory / "state.db"
    path.write_bytes(b"")
    return path.name


def missing_state(server: Server) -> str:
    (server.directory / "state.db").unlink()
    return "checkpoint with the earlier entries is missing"


def missing_journal(server: Server) -> str:
    """Without the journal, the term, the vote and the latest operations are lost."""
    for path in (server.directory / "journal").iterdir():
        path.unlink()
    return "journal"


Harm = Callable[[Server], str]


@pytest.mark.parametrize(
    "harm",
    [
        damaged_segment,
        missing_segment,
        damaged_state,
        changed_state,
        emptied_state,
        missing_state,
        missing_journal,
    ],
    ids=lambda harm: harm.__name__,
)
async def test_a_damaged_node_refuses_to_start(
    directory: Path, killed_node: KilledNode, harm: Harm
) -> None:
    async with Cluster(directory, NAMES[:1]) as cluster:
        (server,) = cluster
        shutil.copytree(killed_node.files, server.directory)
        whole = contents(server)
        named = harm(server)
        harmed = contents(server)
        assert await refusal(cluster, server) == Status.REFUSED, server.last_log_line
        assert "refused to start" in server.last_log_line
        assert named in server.last_log_line
        # The refusal has changed nothing: with its original files, the node has all its data.
        for path, content in whole.items():
            if harmed.get(path) != content:
                path.write_bytes(content)
        cluster.history = deepcopy(killed_node.history)
        await cluster.check()


async def refusal(cluster: Cluster, server: Server) -> int:
    """Start a node that must refuse to start, and return its exit status."""
    await server.start()
    server.expect_exit()
    await cluster.until(lambda: server.is_up or not server.is_running, "a start or a refusal")
    assert not server.is_up, f"{server.name} has started"
    return await server.wait_ended()


def contents(server: Server) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in server.directory.rglob("*") if path.is_file()}


async def test_an_undamaged_node_starts(directory: Path, killed_node: KilledNode) -> None:
    async with Cluster(directory, NAMES[:1]) as cluster:
        (server,) = cluster
        shutil.copytree(killed_node.files, server.directory)
        cluster.history = deepcopy(killed_node.history)
        await cluster.check()


async def test_the_data_of_another_node_is_refused(
    directory: Path, killed_node: KilledNode
) -> None:
    """Two nodes with copies of one disk would vote twice."""
    async with Cluster(directory, NAMES[1:2]) as cluster:
        (server,) = cluster
        shutil.copytree(killed_node.files, server.directory)
        assert await refusal(cluster, server) == Status.REFUSED, server.last_log_line
        assert "belongs to" in server.last_log_line


async def test_a_directory_in_use_is_refused(directory: Path) -> None:
    async with Cluster(directory / "a", NAMES[:1]) as cluster:
        await cluster.start()
        (server,) = cluster
        async with Cluster(directory / "b", NAMES[:1], {NAMES[0]: server.directory}) as second:
            (intruder,) = second
            assert await refusal(second, intruder) == Status.REFUSED, intruder.last_log_line
            assert "in use" in intruder.last_log_line
