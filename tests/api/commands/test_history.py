"""The history of ended runs reaches a new cluster, without what was erased or deleted."""

import shutil
from pathlib import Path

import pytest

from ritornello_api.commands.disk import read_node
from ritornello_cluster import Node
from ritornello_cluster.history.rows import Query
from ritornello_state.operations import DeleteHistory, Erase, Finish, New, SetPolicy
from ritornello_state.policy import History
from tests.api.commands.disks import HOUR_MS, LONG, OLD, alone, contents, names, run
from tests.markers import files_in, places_in

pytestmark = pytest.mark.live

THEME = 7


async def end(node: Node, *texts: str) -> list[int]:
    """End a session for each text, so that only the history has it. Returns their ids."""
    await node.submit(SetPolicy(THEME, (("history", History.FULL + 1),)))
    ids = []
    for text in texts:
        made = await node.submit(New(THEME, None, text.encode()))
        await node.submit(Finish(made.session_id, made.epoch, b"", 0))
        ids.append(made.session_id)
    return ids


async def ended(node: Node) -> tuple[dict[str, int], tuple]:
    """The ids of the ended sessions by their data, newest first, and the gaps."""

    def read(file):
        runs = [file.read(one.id, now_ms=0) for one in file.search(Query()).runs]
        return {one.details.chunks[0].decode(): one.summary.id for one in runs}

    found = await node.history.read(read)
    return found.value, found.gaps


def node_in(directory: Path) -> Node:
    cluster_id = read_node(directory).identity.cluster_id if directory.exists() else OLD
    return Node(alone(directory, cluster_id, LONG))


async def history_in(directory: Path) -> tuple[list[str], tuple]:
    async with node_in(directory) as node:
        await node.wait_until_ready()
        runs, gaps = await ended(node)
    return list(runs), gaps


@pytest.fixture
async def killed(tmp_path: Path) -> Path:
    """A disk whose history lacks the last end, erasure and deletion, as after a kill."""
    live, disk = tmp_path / "live", tmp_path / "killed"
    async with node_in(live) as node:
        await node.wait_until_ready()
        _, erased, deleted = await end(node, "first", "erased-run", "deleted-run")
        disk.mkdir()
        await node.history.read(lambda _: [shutil.copy(one, disk) for one in live.glob("hist*")])
        await node.submit(Erase((erased,), HOUR_MS))
        await node.submit(DeleteHistory(deleted, HOUR_MS))
        await end(node, "last")
        shutil.copytree(live / "journal", disk / "journal")
    assert "history.db" in " ".join(places_in(files_in(disk), "erased-run"))
    return disk


async def test_a_salvage_keeps_the_history(tmp_path: Path, killed: Path) -> None:
    before, new = contents(killed), tmp_path / "new"
    result = run("recover", "--data-directory", killed, "--salvage", new)
    assert (result.exit_code, result.stderr) == (0, "history: 2 ended runs\n")
    assert contents(killed) == before
    assert names(new) == ["history.db", "journal", "state.db"]
    assert places_in(files_in(new), "erased-run", "deleted-run") == []
    assert await history_in(new) == (["last", "first"], ())


@pytest.mark.dear
@pytest.mark.parametrize("trouble", ["damaged", "foreign", "no journal"])
async def test_a_salvage_takes_only_a_readable_history_of_this_disk(tmp_path, trouble) -> None:
    old, other, new = tmp_path / "old", tmp_path / "other", tmp_path / "new"
    for directory in (old, other):
        async with node_in(directory) as node:
            await node.wait_until_ready()
            await end(node, directory.name)
    if trouble == "damaged":
        (old / "history.db").write_bytes(b"nonsense" * 1000)
    elif trouble == "foreign":
        shutil.copy(other / "history.db", old)
    else:
        shutil.rmtree(old / "journal")
    result = run("recover", "--data-directory", old, "--salvage", new)
    assert (f"ended runs: {old}/history.db" in result.stdout) == (trouble == "damaged")
    assert names(new) == ["history.db", "journal", "state.db"]
    runs, gaps = await history_in(new)
    assert (runs, len(gaps)) == ((["old"], 0) if trouble == "no journal" else ([], 1))
