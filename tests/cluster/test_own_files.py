"""A node harms no file that it has not made, and notices the loss of its journal."""

import asyncio
import shutil
import sqlite3
from contextlib import closing
from random import Random
from types import SimpleNamespace

import pytest

from ritornello_cluster import Node, OperationError
from ritornello_cluster.history import writer
from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.storage import journal
from ritornello_cluster.storage.errors import ForeignFileError
from ritornello_state.operations import New
from tests.api.commands.histories import end, ended
from tests.cluster.nodes import single_node
from tests.support.moves import Place, moves, seeds
from tests.support.profiles import IS_LONG, SEED
from tests.support.waiting import until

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


WRITERS = (write_text, write_folder, write_link, write_database)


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


@pytest.mark.data
async def test_a_directory_with_one_of_our_names_is_refused_untouched(tmp_path):
    """Only the first start counts: once a node has begun, these names are its own."""
    chance = Random(1 + SEED)
    for number, name in enumerate(OURS * (30 if IS_LONG else 3)):
        directory = tmp_path / str(number)
        for one in (name, *chance.sample(SIMILAR, 1)):
            (directory / one).parent.mkdir(parents=True, exist_ok=True)
            chance.choice(WRITERS)(directory / one)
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


def add_files(directory, chance):
    """Add a user's files, whose names begin like those of a node. Returns what they hold."""
    before = contents(directory)
    for name in (*OURS, "journal/spare-1"):
        ending = chance.choice((".bak", "-of-may", "~")) + str(len(before))
        chance.choice(WRITERS)(directory / (name + ending))
    return dict(contents(directory).items() - before.items())


def fill_disk(patch):
    """Show the history a disk that no loss of rows helps. The list grows after each tidying."""
    tidied, tidy = [], HistoryFile.tidy

    def noted(*arguments):
        has_more = tidy(*arguments)
        if not has_more:
            tidied.append(True)
        return has_more

    full = SimpleNamespace(total=8 << 20, free=0)
    patch.setattr(writer, "shutil", SimpleNamespace(disk_usage=lambda _: full))
    patch.setattr(HistoryFile, "tidy", noted)
    return tidied


async def refuses_another_database(place):
    path, aside = place.directory / "history.db", place.directory.parent / "aside"
    for one in place.directory.glob("history.db"):  # a restore may have made none
        one.rename(aside)
    write_database(path)
    before = contents(place.directory)
    with pytest.raises(ForeignFileError):
        await place.start()
    assert contents(place.directory) == before
    path.unlink()
    if aside.exists():
        aside.rename(path)


@seeds(3)
async def test_no_move_costs_a_file_or_history_whose_loss_does_not_help(tmp_path, seed):
    """Each node starts on a full disk, among a user's files. Apps have no part in this."""
    chance, mine, texts = Random(seed), {}, set()
    async with Place(tmp_path, chance) as place:
        for move in moves(chance):
            new = [chance.randbytes(8000).hex() for _ in range(4)]
            await end(place.node, *new)
            await place.node.history.scrub()
            with pytest.MonkeyPatch.context() as patch:
                async with place.stopped_for(move):
                    mine |= add_files(place.directory, chance)
                    await refuses_another_database(place)
                    tidied = fill_disk(patch)
                await until(tidied.copy)
            texts = set() if place.has_lost_history else texts | {*new}
            assert (await ended(place.node))[0].keys() == texts
    assert contents(tmp_path).items() >= mine.items()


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


async def test_a_node_stops_if_a_copy_replaces_its_journal(tmp_path):
    async with Node(single_node(tmp_path)) as node:
        await node.wait_until_ready()
        await node.submit(New(7))
        for path in list(tmp_path.glob("journal/segment-*")):
            shutil.copy(path, tmp_path / "copy").replace(path)
        await asyncio.sleep(journal.PRESENCE_S)
        with pytest.raises(OperationError):
            await node.submit(New(7))
        assert "was replaced" in str(await node.failure())
