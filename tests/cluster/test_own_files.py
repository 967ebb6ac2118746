"""A node harms no file that it has not made, and notices the loss of its journal."""

import asyncio
import shutil
import sqlite3
from contextlib import closing
from random import Random

import pytest

from ritornello_cluster import Node, OperationError
from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.storage import journal
from ritornello_cluster.storage.errors import ForeignFileError
from ritornello_state.operations import New
from tests.cluster.test_node import single_node
from tests.waiting import until

pytestmark = pytest.mark.live

OURS = (
    *("history.db", "history.db-wal", "history.db-shm", "history.db.scrubbed", "last-backup"),
    *("state.db", "state.db-journal", "state.db.new", "state.db.copy-1", "state.db.arrival-2"),
    *("journal/disk", "journal/lock", "journal/scrubbed", "journal/preparing-1", "journal/may.md"),
)
SIMILAR = ("state.db.copy-of-monday", "state.db.bak", "history.db.old", "orders.db")


def write_text(path):
    path.write_text("mine")


def write_folder(path):
    path.mkdir()
    write_text(path / "notes")


def write_link(path):
    path.symlink_to("unplugged/disk")


def write_database(path):
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        connection.execute("CREATE TABLE visits (url)")


def contents(directory):
    return {
        one: (one.lstat().st_mode, one.read_bytes() if one.is_file() else None)
        for one in directory.rglob("*")
    }


async def use(directory):
    async with Node(single_node(directory)) as node:
        await node.wait_until_ready()
        await node.submit(New(7))
        await node.history.scrub()


async def test_a_directory_with_one_of_our_names_is_refused_untouched(tmp_path):
    chance = Random(1)
    for number, name in enumerate(OURS * 3):
        directory = tmp_path / str(number)
        for one in (name, *chance.sample(SIMILAR, 1)):
            (directory / one).parent.mkdir(parents=True, exist_ok=True)
            chance.choice((write_text, write_folder, write_link, write_database))(directory / one)
        before = contents(directory)
        with pytest.raises(ForeignFileError, match=name):
            await use(directory)
        assert contents(directory) == before


async def test_a_node_leaves_similar_names_and_other_databases_alone(tmp_path):
    for name in SIMILAR:
        write_database(tmp_path / name)
    before = contents(tmp_path)
    await use(tmp_path)
    write_text(tmp_path / "journal/preparing-a-trip")
    await use(tmp_path)
    assert contents(tmp_path).items() >= before.items()
    assert (tmp_path / "journal/preparing-a-trip").exists()

    (tmp_path / "history.db").unlink()
    write_database(tmp_path / "history.db")
    before = contents(tmp_path)
    with pytest.raises(ForeignFileError, match=r"history\.db"):
        await use(tmp_path)
    assert contents(tmp_path) == before


def test_a_database_is_recognized_by_tables_that_are_only_in_its_log(tmp_path):
    with closing(sqlite3.connect(tmp_path / "history.db")) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE visits (url)")
        with pytest.raises(ForeignFileError):
            HistoryFile(str(tmp_path / "history.db"), "owner")


async def test_the_history_of_a_killed_node_is_recognized(tmp_path):
    (tmp_path / "killed").mkdir()
    with closing(HistoryFile(str(tmp_path / "killed/history.db"), "owner")):
        shutil.copytree(tmp_path / "killed", tmp_path / "copy")
    await use(tmp_path / "copy")


@pytest.mark.parametrize("pattern", ["journal", "journal/segment-*"])
async def test_a_node_stops_if_its_journal_is_deleted(tmp_path, pattern):
    async with Node(single_node(tmp_path)) as node:
        await node.wait_until_ready()
        await node.submit(New(7))
        spares = node.settings.journal.spares_max  # wait, or making one would stop the node
        await until(lambda: len([*tmp_path.glob("journal/spare-*")]) == spares)
        for path in list(tmp_path.glob(pattern)):
            moved = path.rename(tmp_path / "trash")  # so that the node adds no file meanwhile
            shutil.rmtree(moved, ignore_errors=True) if moved.is_dir() else moved.unlink()
        await asyncio.sleep(journal.PRESENCE_S)
        with pytest.raises(OperationError):
            await node.submit(New(7))
        assert "was deleted" in str(await node.failure())
