"""`recover` finds out whether a disk can be used, and salvages data, without changing the disk."""

import asyncio
import errno
import os
import re
import shutil
import sqlite3
import struct
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from ritornello_api.commands.recover import Kind, examine
from ritornello_api.process.statuses import ExitStatus
from ritornello_cluster import Node
from ritornello_cluster.offline.disk import read_checkpoint
from ritornello_cluster.offline.new_cluster import EPOCH_STEP, write_state
from ritornello_cluster.offline.salvage_journal import scan_journal
from ritornello_cluster.storage.disk import OsDirectory
from ritornello_cluster.storage.journal_files import JournalFiles, JournalSettings
from ritornello_cluster.storage.records import Base, Commit, Entry, Identity, Truncate, Vote
from ritornello_cluster.storage.segments import SECTOR_BYTES, SegmentReader
from ritornello_cluster.storage.state_schema import FORMAT_VERSION, PAGE_BYTES
from ritornello_state import Created, Loader, Phase, StateMachine, encode, encode_batch
from ritornello_state.operations import Acquire, New, SetPolicy, Tick
from ritornello_state.policy import Policy
from tests.api.commands.damages import changed_record, changed_record_only, missing_journal
from tests.api.commands.disks import (
    LONG_DATA,
    OLD,
    alone,
    contents,
    die,
    fill,
    flip,
    grow,
    names,
    open_to_others,
    run,
    write_listed,
)
from tests.cluster.nodes import running
from tests.support.archives import unpack
from tests.support.waiting import until

pytestmark = pytest.mark.live


NEW_CLUSTER = re.compile(r"new cluster (\S+)")


@pytest.fixture(scope="module")
def truncated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A node whose journal was truncated at its checkpoint, and has a few newer entries."""
    directory = tmp_path_factory.mktemp("truncated") / "node"

    async def live() -> None:
        node = Node(alone(directory))
        async with node:
            await node.wait_until_ready()
            await fill(node)
            for number in range(40):
                await node.submit(New(9, b"%d" % number, b"x" * 3000, repeat_after_ms=0))
            await until(lambda: node.status().checkpoint_index >= node.status().applied_index)
            await until(lambda: len(segments(directory)) <= 2)
            node.replica.checkpoints.stop()  # the next entries must be only in the journal
            for number in range(3):
                await node.submit(New(9, b"late-%d" % number, b"y", repeat_after_ms=0))
            while not has_room(segments(directory)[-1]):
                await node.submit(SetPolicy(9, ()))
            die(node)

    asyncio.run(live())
    return directory


@pytest.fixture
def disk(tmp_path: Path, truncated: Path) -> Path:
    return Path(shutil.copytree(truncated, tmp_path / "disk"))


def segments(directory: Path) -> list[Path]:
    return sorted((directory / "journal").glob("segment-*"))


def has_room(path: Path) -> bool:
    """Whether `torn_tail` can add a frame. A file that gets longer would count as damaged."""
    data = path.read_bytes()
    last_frame = data.rfind(data[40:48])  # each frame begins with the segment's tag
    return last_frame < len(data) - 2 * PAGE_BYTES


def frames(path: Path) -> list[tuple[int, int]]:
    """The offsets at which each frame in a segment starts and ends."""
    with OsDirectory(str(path.parent), is_read_only=True) as directory:
        reader = SegmentReader(directory.open(path.name))
    return [(frame.offset, frame.end) for frame in reader.frames()]


def statuses(directory: Path) -> tuple[list[Kind], int]:
    """The findings, and the command's exit status. Checks that the disk stays the same."""
    before = contents(directory)
    report = examine(directory)
    result = run("recover", "--data-directory", directory)
    assert contents(directory) == before
    for one in report.findings:
        assert one.text in result.stdout
    return report.wrong, result.exit_code


async def starts(directory: Path) -> bool:
    """Whether a node starts with a copy of this disk."""
    copy = Path(shutil.copytree(directory, directory.with_name("copy")))
    node = Node(alone(copy))
    try:
        await node.start()
    except Exception:  # noqa: BLE001 - after any error, it does not start
        return False
    else:
        return True
    finally:
        await node.stop()
        shutil.rmtree(copy)


# Kinds of damage


def nothing(_disk: Path) -> None:
    """The node was killed, but its disk is not damaged."""


def torn_tail(disk: Path) -> None:
    path = segments(disk)[-1]
    *_, (_, end) = frames(path)
    tag = path.read_bytes()[40:48]
    with path.open("r+b") as file:
        file.seek(end)
        file.write(tag + struct.pack("<QI", 1_000_000, 70) + b"half of it")


def missing_lock(disk: Path) -> None:
    (disk / "journal" / "lock").unlink()


def damaged_record(disk: Path) -> None:
    path = segments(disk)[0]
    flip(path, frames(path)[1][0] + 30)


def damaged_header(disk: Path) -> None:
    flip(segments(disk)[-1], 20)


def damaged_first_frame(disk: Path) -> None:
    flip(segments(disk)[0], SECTOR_BYTES + 40)


def cut_segment(disk: Path) -> None:
    path = segments(disk)[0]
    with path.open("r+b") as file:
        file.truncate(20_000)


def damaged_pages(disk: Path) -> None:
    path = disk / "state.db"
    for offset in range(PAGE_BYTES, path.stat().st_size, PAGE_BYTES):
        flip(path, offset)  # the byte with the page's type


def damaged_index(disk: Path) -> None:
    path = disk / "state.db"
    flip(path, (_root(path, "long_chunk_places") - 1) * PAGE_BYTES)
    missing_journal(disk)


def empty_checkpoint(disk: Path) -> None:
    (disk / "state.db").write_bytes(b"")


def no_database(disk: Path) -> None:
    (disk / "state.db").write_bytes(b"what is this?" * 1000)


def missing_checkpoint(disk: Path) -> None:
    (disk / "state.db").unlink()


def newer_checkpoint(disk: Path) -> None:
    with closing(sqlite3.connect(disk / "state.db")) as connection, connection:
        connection.execute("UPDATE cluster SET format_version = ?", (FORMAT_VERSION + 1,))
        connection.execute(f"PRAGMA user_version = {FORMAT_VERSION + 1}")


def other_cluster(disk: Path) -> None:
    other = disk.with_name("other")
    run("restore", "--from", disk / "state.db", "--data-directory", other)
    shutil.copy(other / "state.db", disk)


def older_checkpoint(disk: Path) -> None:
    write_listed(disk.with_name("older"))
    shutil.copy(disk.with_name("older") / "state.db", disk)


CASES: list[tuple[Callable[[Path], None], list[Kind]]] = [
    (nothing, []),
    (torn_tail, []),
    (missing_lock, []),
    (damaged_record, [Kind.DAMAGED_JOURNAL]),
    (damaged_header, [Kind.DAMAGED_JOURNAL]),
    (damaged_first_frame, [Kind.DAMAGED_JOURNAL]),
    (cut_segment, [Kind.DAMAGED_JOURNAL]),
    (damaged_pages, [Kind.DAMAGED_CHECKPOINT]),
    (changed_record, [Kind.DAMAGED_CHECKPOINT]),
    (empty_checkpoint, [Kind.DAMAGED_CHECKPOINT]),
    (no_database, [Kind.DAMAGED_CHECKPOINT]),
    (missing_checkpoint, [Kind.MISSING]),
    (missing_journal, [Kind.MISSING]),
    (newer_checkpoint, [Kind.VERSION]),
    (other_cluster, [Kind.IDENTITY]),
    (older_checkpoint, [Kind.MISALIGNED]),
]


@pytest.mark.parametrize(("damage", "kinds"), CASES, ids=lambda one: getattr(one, "__name__", ""))
async def test_each_kind_of_damage_is_recognized(
    disk: Path, damage: Callable[[Path], None], kinds: list[Kind]
) -> None:
    damage(disk)
    found, status = statuses(disk)
    assert found == kinds
    assert status == (ExitStatus.DISK if kinds else ExitStatus.STOPPED)
    if damage is torn_tail:
        assert "is incomplete" in run("recover", "--data-directory", disk).stdout
    # A node starts only with a disk in which the command finds no damage.
    assert await starts(disk) == (not kinds)


def test_a_node_that_was_stopped_cleanly(tmp_path: Path) -> None:
    asyncio.run(grow(tmp_path / "disk"))
    result = run("recover", "--data-directory", tmp_path / "disk")
    assert result.exit_code == ExitStatus.STOPPED
    assert "node 'node-1' of cluster 'old'" in result.stdout
    assert "12 sessions as of entry" in result.stdout
    assert "; closed properly" in result.stdout


def test_a_checkpoint_that_was_interrupted(disk: Path) -> None:
    """A kill during a transaction leaves a rollback journal, and a file with only some changes."""
    path = disk / "state.db"
    whole = read_checkpoint(path).machine.digest()
    copies = {}
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA cache_size = 1")
        connection.execute("BEGIN")
        connection.execute("UPDATE sessions SET revision = revision + 1")
        connection.execute("UPDATE short_chunks SET data = zeroblob(length(data))")
        for one in disk.glob("state.db*"):
            copies[one] = one.read_bytes()
        connection.execute("ROLLBACK")
    for one, content in copies.items():
        one.write_bytes(content)
    assert set(map(Path, copies)) == {path, disk / "state.db-journal"}
    found, status = statuses(disk)
    assert (found, status) == ([], ExitStatus.STOPPED)
    assert "while it wrote a checkpoint" in run("recover", "--data-directory", disk).stdout
    assert read_checkpoint(path).machine.digest() == whole
    assert names(disk) == ["history.db", "journal", "state.db", "state.db-journal"]


def test_the_disk_of_another_node(disk: Path) -> None:
    words = ("recover", "--data-directory", disk)
    assert run(*words, "--node-id", "node-1", "--cluster-id", OLD).exit_code == ExitStatus.STOPPED
    for more in (("--node-id", "node-2"), ("--cluster-id", "payments")):
        result = run(*words, *more)
        assert result.exit_code == ExitStatus.DISK
        assert "The disk belongs to another node" in result.stdout
        assert "Nothing is damaged" in result.stdout
        assert "mv " not in result.stdout


@pytest.mark.parametrize(
    ("number", "says"),
    [
        (errno.EIO, "Unreadable. The operating system cannot read the data"),
        (errno.ENOMEM, "error: cannot read "),  # not a property of the disk, so there is no report
    ],
)
def test_a_read_error_is_not_reported_as_damage(
    disk: Path, monkeypatch: pytest.MonkeyPatch, number: int, says: str
) -> None:
    def fail(*_: object) -> bytes:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "pread", fail)
    result = run("recover", "--data-directory", disk)
    assert result.exit_code == ExitStatus.NODE_FAILED
    assert says in result.output
    assert ("so that it copies their data" in result.output) is (number == errno.EIO)


# Salvage


def salvage(disk: Path) -> tuple[StateMachine, str, int]:
    """The salvaged state, the output and the exit status. Checks that the disk stays the same."""
    before = contents(disk)
    target = disk.with_name("salvaged")
    result = run("recover", "--data-directory", disk, "--salvage", target)
    assert contents(disk) == before
    assert target.exists(), result.output
    return read_checkpoint(target / "state.db").machine, result.stdout, result.exit_code


def keys(machine: StateMachine) -> set[bytes | None]:
    return {session.key for session in machine.sessions()}


FORMATS = Path(__file__).parents[2] / "formats"


@pytest.mark.usefixtures("usual_umask")
async def test_an_intact_disk_of_a_lost_cluster_begins_a_new_one(disk: Path) -> None:
    """Two of three disks are lost for good, but this one has all its data."""
    machine, output, status = salvage(disk)
    assert status == ExitStatus.STOPPED
    assert "no data is lost" in output
    assert machine.session_count == 55
    assert "for more members: start them with empty data directories" in output
    assert keys(machine) >= {b"late-0", b"late-1", b"late-2"}
    assert open_to_others(disk.with_name("salvaged")) == []
    found = NEW_CLUSTER.search(output)
    assert found is not None
    assert found[1] != OLD
    async with running([alone(disk.with_name("salvaged"), found[1])]) as (node,):
        await node.submit(New(7, b"more"))
        assert node.machine.session_count == 56


# The disk of `write_listed` has three sessions in its checkpoint, and all five in its journal, each
# in a segment of its own.


def damaged_entry(disk: Path) -> None:
    """Damage the entry of the fourth session."""
    path = segments(disk)[3]
    flip(path, frames(path)[-1][0] + 30)


def early_gap(disk: Path) -> None:
    segments(disk)[1].unlink()


def late_gap(disk: Path) -> None:
    segments(disk)[3].unlink()


def late_gap_only(disk: Path) -> None:
    late_gap(disk)
    missing_checkpoint(disk)


@pytest.mark.parametrize(
    ("damage", "count", "says"),
    [
        (nothing, 5, "no data is lost"),
        (missing_checkpoint, 5, "no data is lost"),
        (no_database, 5, "wrong: "),
        (missing_journal, 3, "lost: there is no journal"),
        (changed_record_only, 3, "its digest is wrong"),
        (damaged_index, 3, "lost: "),
        (damaged_entry, 3, "1 frames are unreadable"),
        (early_gap, 5, "segments 2 to 2 are missing"),
        (late_gap, 3, "lost: entries 6 to 8 of the log are lost"),
        (late_gap_only, 3, "lost: entries 6 to 8 of the log are lost"),
    ],
)
def test_all_usable_sessions_are_salvaged(
    tmp_path: Path, damage: Callable[[Path], None], count: int, says: str
) -> None:
    write_listed(tmp_path / "disk")
    assert statuses(tmp_path / "disk") == ([], ExitStatus.STOPPED)
    damage(tmp_path / "disk")
    machine, output, _ = salvage(tmp_path / "disk")
    assert says in output
    assert ("no data is" in output) == ("  lost: " not in output)
    assert machine.members is None  # the new cluster makes its own list
    assert [one.data for one in machine.sessions()] == [LONG_DATA + b"!"] * count


def test_only_the_disk_of_a_single_voter_is_sure_to_be_complete(disk: Path) -> None:
    doubt = "may lack the last operations"
    assert doubt not in salvage(disk)[1]
    member = disk.parent / "cluster" / "disk"
    write_listed(member)
    assert doubt in salvage(member)[1]


def test_the_intact_disk_of_a_standby_is_not_called_complete(tmp_path: Path) -> None:
    write_listed(tmp_path / "disk", is_standby=True)
    _, output, _ = salvage(tmp_path / "disk")
    assert "this was a standby: it lacks what the cluster acknowledged" in output
    assert "no data is lost" not in output


@pytest.mark.parametrize("seed", range(10))
def test_an_intact_journal_gives_the_log_with_which_a_node_starts(
    tmp_path: Path, seed: int
) -> None:
    random = Random(seed)
    index, term, committed = 1, 0, 1
    terms = {index: term}
    with OsDirectory(str(tmp_path)) as directory:
        small = JournalSettings(segment_bytes=8192)
        journal, _ = JournalFiles.open(directory, Identity(OLD, "node-1"), small)
        for _ in range(40):
            match random.choice(("entry", "entry", "commit", "replaced", "checkpoint", "snapshot")):
                case "entry":
                    index += 1
                    terms[index] = term
                    journal.append([Entry(index, term, random.randbytes(2000))])
                case "commit":
                    committed = random.randint(committed, index)
                    journal.append([Commit(committed)])
                case "replaced":
                    index, term = random.randint(committed, index), term + 1
                    journal.append([Vote(term, None), Truncate(index + 1)])
                case "checkpoint":
                    journal.append([Base(committed, terms[committed])])
                case "snapshot":
                    index, term = index + 5, term + 1
                    committed, terms[index] = index, term
                    journal.append([Vote(term, None), Base(index, term)])
        journal.close()
        kept = JournalFiles.read(directory)[1]
        scan = scan_journal(directory, kept.base_index, kept.base_term)
    assert [(one.command, one.index, one.term) for one in scan.log[1:]] == kept.entries
    assert scan.problems == []


def test_a_changed_record_is_reported(disk: Path) -> None:
    changed_record(disk)
    machine, output, status = salvage(disk)
    assert status == ExitStatus.DISK
    assert machine.session_count == 52
    assert "its digest is wrong" in output
    assert "are not used" in output  # the entries after the changed record


def test_messages_names_and_groups_of_a_changed_checkpoint_are_salvaged(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    unpack(FORMATS / "1204ff5" / "data.tar.xz", disk)
    changed_record(disk)
    missing_journal(disk)
    machine, _, status = salvage(disk)
    assert status == ExitStatus.DISK
    run_of_a_function = machine.session((8, b"run"))
    assert run_of_a_function is not None
    (message,) = machine.messages(run_of_a_function.session_id)
    assert (message.name, message.data) == ("paid", b"999")
    assert machine.theme_name(8) == "mail"
    assert {one.group for one in machine.sessions() if one.theme.theme_id == 9} == {"customer"}


def test_links_values_and_times_of_a_changed_checkpoint_are_salvaged(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    unpack(FORMATS / "2bd58f4" / "data.tar.xz", disk)
    changed_record(disk)
    missing_journal(disk)
    with closing(sqlite3.connect(disk / "state.db")) as connection, connection:
        connection.execute("DELETE FROM meta")  # so the clock is derived from the records
    machine, _, status = salvage(disk)
    assert status == ExitStatus.DISK
    parent_id = machine.session((10, b"parent")).session_id
    (notice,) = machine.messages(parent_id)
    child_id = int(notice.data, 16)
    assert notice.is_notice
    assert machine.is_own(child_id, parent_id)
    assert machine.value(child_id, "url").data == b"here"
    assert machine.theme(10).policy.in_order


@pytest.mark.parametrize("damaged", ["3", "5"])
def test_declarations_of_a_changed_checkpoint_are_salvaged(tmp_path: Path, damaged: str) -> None:
    disk = tmp_path / "disk"
    unpack(FORMATS / "76d2d73" / "data.tar.xz", disk)
    missing_journal(disk)
    with closing(sqlite3.connect(disk / "state.db")) as connection, connection:
        sql = "UPDATE declarations SET body = x'00' WHERE instr(CAST(body AS TEXT), ?)"
        connection.execute(sql, (damaged,))
    machine, _, status = salvage(disk)
    assert status == ExitStatus.DISK
    assert (machine.knows_declarations, machine.theme(7).history) == (True, 1)
    assert not machine.workers
    # The declaration with 5 attempts decides. Without it, the function is not declared.
    counts = [len(one.declarations) for one in machine.functions.values()]
    assert counts == ([1] if damaged == "3" else [])


def leaves(path: Path, text: bytes) -> list[int]:
    """The offsets of the leaf pages that have this text, after removing unused pages."""
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("VACUUM")
    content = path.read_bytes()
    pages = {
        offset: content[offset : offset + PAGE_BYTES]
        for offset in range(0, len(content), PAGE_BYTES)
    }
    return [offset for offset, page in pages.items() if page[0] in {10, 13} and text in page]


def test_unreadable_pages_of_chunks(disk: Path) -> None:
    """Sessions on other pages are salvaged. Sessions with missing chunks are parked."""
    pages = leaves(disk / "state.db", b"x" * 1000)
    before = read_checkpoint(disk / "state.db").machine
    flip(disk / "state.db", pages[len(pages) // 2])
    machine, output, status = salvage(disk)
    assert status == ExitStatus.DISK
    assert keys(machine) == keys(before)
    sessions = list(machine.sessions())
    parked = [one for one in sessions if one.last_reason.startswith("recovered: ")]
    assert 0 < len(parked) < 30
    assert f"{len(parked)} sessions with incomplete data" in output
    for session in sessions:
        if session in parked:
            assert session.phase is Phase.PARKED
        else:
            original = before.session(session.session_id)
            assert original is not None
            assert session.data == original.data


def test_unreadable_pages_of_sessions(tmp_path: Path) -> None:
    """Sessions before and after the unreadable pages are salvaged."""
    machine = StateMachine()
    operations = [encode(New(7, b"key-%d" % number, b"x")) for number in range(3000)]
    machine.apply(1, encode_batch("node", 1, 1, 1, operations))
    path = tmp_path / "disk" / "state.db"
    path.parent.mkdir()
    write_state(path, OLD, machine.capture_everything().pieces(), 1, 1)
    pages = leaves(path, b"key-")
    for offset in (pages[1], pages[4]):
        flip(path, offset)
    machine, output, status = salvage(tmp_path / "disk")
    assert status == ExitStatus.DISK
    assert 1000 < machine.session_count < 3000
    assert len(re.findall(r"lost: sessions from \w+ to \w+ are unreadable", output)) == 2
    ids = sorted(one.session_id for one in machine.sessions())
    assert (ids[0], ids[-1]) == (1, 3000)


@pytest.mark.parametrize("is_readable", [False, True])
def test_a_lost_clock_is_derived_from_other_records(disk: Path, *, is_readable: bool) -> None:
    path = disk / "state.db"
    before = read_checkpoint(path).machine
    if is_readable:
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute("UPDATE meta SET now_ms = -1")
    else:
        flip(path, (_root(path, "meta") - 1) * PAGE_BYTES)
    machine, output, status = salvage(disk)
    assert status == ExitStatus.DISK
    assert "derived from themes and sessions" in output
    assert keys(machine) == keys(before)
    assert _themes(machine) == _themes(before)
    assert _themes(machine)[7][1] > 0
    # A new session with a key cannot be mistaken for a session of the old cluster.
    batch = encode_batch("node", 1, 1, machine.term, [encode(New(7, b"a new one"))])
    (created,) = machine.apply(machine.applied_index + 1, batch).results
    assert isinstance(created, Created)
    assert created.epoch > max(one.epoch for one in before.sessions()) + EPOCH_STEP


END, FAR_MS = 2**63 - 1, 99_999_999_999_999


@pytest.mark.parametrize("is_clock_lost", [True, False])
@pytest.mark.parametrize(
    ("damage", "value", "lost"),
    [
        ("UPDATE sessions SET epoch = ?", END, 1),
        ("UPDATE sessions SET phase = 9, epoch = ?", END, 1),
        ("UPDATE sessions SET epoch = ?", END - EPOCH_STEP, 1),
        ("UPDATE sessions SET revision = ?", END, 1),
        ("UPDATE sessions SET epoch = ?", "abc", 1),
        ("UPDATE sessions SET session_id = ?", 2**48 - 1, 1),
        ("UPDATE sessions SET updated_ms = ?", FAR_MS, 1),
        ("UPDATE sessions SET chunk_count = ?", "abc", 0),
        ("UPDATE themes SET served = ?", END, 0),
        ("DELETE FROM themes WHERE theme_id <> ?", 0, 0),
    ],
)
def test_a_damaged_value_does_not_affect_other_records(
    disk: Path, damage: str, value: object, lost: int, *, is_clock_lost: bool
) -> None:
    path = disk / "state.db"
    before = read_checkpoint(path).machine
    with closing(sqlite3.connect(path)) as connection, connection:
        if is_clock_lost:
            connection.execute("DELETE FROM meta")
        if "sessions" in damage:  # damage only one session
            damage += " WHERE session_id = (SELECT min(session_id) FROM sessions)"
        assert connection.execute(damage, (value,)).rowcount
    machine, _, status = salvage(disk)
    assert status == ExitStatus.DISK
    assert machine.session_count == before.session_count - lost
    assert machine.now_ms <= before.now_ms
    # The salvaged state can apply operations, and can be saved and loaded again.
    operations = (Tick(machine.now_ms + 1), New(7, b"a new one"), Acquire((7, 9), 5))
    batch = encode_batch("node", 1, 1, machine.term, [encode(one) for one in operations])
    _, created, acquired = machine.apply(machine.applied_index + 1, batch).results
    assert isinstance(created, Created)
    assert isinstance(acquired, tuple)
    assert len(acquired) == 5
    loader = Loader()
    for piece in machine.capture_everything().pieces():
        loader.feed(piece)
    assert loader.finish().digest() == machine.digest()


def _themes(machine: StateMachine) -> dict[int, tuple[Policy, int]]:
    return {one.theme_id: (one.policy, one.served) for one in machine.themes()}


def _root(path: Path, table: str) -> int:
    with closing(sqlite3.connect(path)) as connection:
        sql = "SELECT rootpage FROM sqlite_master WHERE name = ?"
        ((root,),) = connection.execute(sql, (table,)).fetchall()
    return int(root)


@pytest.mark.parametrize(
    ("damage", "says"),
    [
        (missing_checkpoint, "nothing was written: .* does not go back to the first entry"),
        (newer_checkpoint, "start the release that wrote it"),
    ],
)
def test_a_disk_without_usable_data_is_reported(
    disk: Path, damage: Callable[[Path], None], says: str
) -> None:
    damage(disk)
    result = run("recover", "--data-directory", disk, "--salvage", disk.with_name("salvaged"))
    assert result.exit_code == ExitStatus.DISK
    assert re.search(says, result.stderr)
    assert not disk.with_name("salvaged").exists()


def test_a_target_inside_the_disk_is_refused(disk: Path) -> None:
    before = contents(disk)
    result = run("recover", "--data-directory", disk, "--salvage", disk / "new")
    assert result.exit_code == ExitStatus.SETTINGS
    assert contents(disk) == before
