"""A node says that its files are free of erased bytes only if they are."""

import asyncio
import errno
import shutil
import sqlite3
import threading
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec import structs

from ritornello_cluster import OperationError, scrubbing
from ritornello_cluster.storage import state_file
from ritornello_cluster.storage.errors import DiskError, StorageError
from ritornello_cluster.storage.journal_files import JournalFiles
from ritornello_state.limits import DAY_MS
from ritornello_state.operations import Append, DeleteHistory, Erase, New, Remove, Send
from ritornello_state.policy import History
from tests.cluster.history.runs import ask_for_history, checkpoint, details, end, ended
from tests.cluster.nodes import FAST, data_of, ready_node, running, single_node, three_nodes
from tests.cluster.storage.permissions import modes
from tests.support.markers import files_in, places_in
from tests.support.waiting import until

pytestmark = pytest.mark.live

CARD = "4111 1111 1111 1111"
PAGES = CARD.encode() * 10_000  # SQLite does not overwrite whole pages that become free
NEVER_S = 3600.0


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(scrubbing, "_POLL_S", 0.01)
    monkeypatch.setattr(scrubbing, "_QUIET_S", 0.01)
    monkeypatch.setattr(scrubbing, "_REST_FACTOR", 1)


def places(settings):
    """Where a node has the secret: "journal", "state" or "history"."""
    paths = places_in(files_in(settings.data_directory), CARD)
    return {path.split("/")[0].split(".")[0] for path in paths}


def patient(settings):
    return replace(settings, stop_timeout_ms=120_000)  # time to scrub, also on a busy machine


async def write_secret(node):
    await ask_for_history(node)
    return await node.submit(New(7, None, PAGES))


async def erase(node, *session_ids):
    await node.submit(Erase(session_ids, DAY_MS))


async def write_late(node, erased):
    """As a worker that does not know of the erasure yet. The journal also has refused writes."""
    with pytest.raises(OperationError):
        await node.submit(Append(erased.session_id, erased.epoch, CARD.encode()))


async def until_scrubbed(node):
    await node.read()
    await until(lambda: not node.metrics().has_erased_data)


@pytest.mark.usefixtures("usual_umask")
@pytest.mark.parametrize("version", [sqlite3.sqlite_version_info, (3, 26)], ids=["new", "old"])
async def test_each_erasure_replaces_all_files_and_spares_other_sessions(
    tmp_path, monkeypatch, version
):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    settings = single_node(tmp_path)
    async with ready_node(settings) as node:
        held = await write_secret(node)
        finished = await end(node, CARD.encode())
        kept = await end(node)
        await node.submit(New(7, b"other", b"kept"))
        await until(lambda: places(settings) >= {"state", "history"})
        # The checkpoint may have deleted the segment that had the secret.
        await node.submit(Append(held.session_id, held.epoch, CARD.encode()))
        await until(lambda: places(settings) == {"journal", "state", "history"})
        assert not node.metrics().has_erased_data

        # Whether unused parts of its pages have the secret is a matter of chance.
        old_history = (tmp_path / "history.db").stat().st_ino
        await erase(node, held.session_id, finished)
        await until_scrubbed(node)
        assert not places(settings)
        assert (tmp_path / "history.db").stat().st_ino != old_history
        assert modes(tmp_path)["history.db"] == modes(tmp_path)["state.db"] == 0o600

        await erase(node, (await write_secret(node)).session_id)
        await until_scrubbed(node)
        assert not places(settings)

    monkeypatch.setattr(scrubbing, "_QUIET_S", NEVER_S)
    async with ready_node(settings) as node:
        await until_scrubbed(node)  # it remembers that
        assert data_of(node, b"other") == b"kept"
        assert await ended(node) == ([kept], False)


async def test_the_start_of_a_late_message_is_erased_with_its_session(tmp_path):
    settings = single_node(tmp_path)
    async with ready_node(settings) as node:
        held = await node.submit(New(7, b"chat"))
        await node.submit(Send((7, b"chat"), "said", start=PAGES))
        await until(lambda: "state" in places(settings))

        await erase(node, held.session_id)
        await until_scrubbed(node)
        assert not places(settings)
        assert node.machine.session((7, b"chat")) is None


async def test_a_scrub_waits_for_the_last_erasure_and_the_last_write(tmp_path, monkeypatch):
    rarely = replace(FAST.checkpoint, interval_ms=DAY_MS, log_bytes=1 << 24)  # the scrub begins one
    settings = replace(single_node(tmp_path), replica=replace(FAST, checkpoint=rarely))
    real_sleep = asyncio.sleep

    async def sleep(seconds):
        if seconds != NEVER_S:
            await real_sleep(seconds)
        else:
            await in_pauses.pop(0)()

    monkeypatch.setattr(scrubbing, "_QUIET_S", NEVER_S)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    async with ready_node(settings) as node:
        first = await write_secret(node)
        second = await write_secret(node)
        in_pauses = [lambda: erase(node, second.session_id), lambda: write_late(node, second)]
        await erase(node, first.session_id)
        await until_scrubbed(node)
        assert not in_pauses
        assert not places(settings)


async def test_a_scrub_is_not_done_while_an_old_segment_is_left(tmp_path, monkeypatch):
    real_reclaim = JournalFiles.reclaim
    may_reclaim = threading.Event()

    def reclaim(files):
        if files.unwanted_index:
            may_reclaim.wait(120)
        real_reclaim(files)

    monkeypatch.setattr(JournalFiles, "reclaim", reclaim)
    settings = single_node(tmp_path)
    async with ready_node(settings) as node:
        try:
            await erase(node, (await write_secret(node)).session_id)
            await asyncio.sleep(0.5)  # the databases would be done by now
            assert node.metrics().has_erased_data
        finally:
            may_reclaim.set()
        await until_scrubbed(node)
        assert not places(settings)


async def test_a_single_node_scrubs_before_it_stops_and_not_again(tmp_path, monkeypatch):
    monkeypatch.setattr(scrubbing, "_QUIET_S", NEVER_S)
    settings = patient(single_node(tmp_path))
    async with ready_node(settings) as node:
        erased = await write_secret(node)
        await until(lambda: "state" in places(settings))
        await erase(node, erased.session_id)
        assert node.metrics().has_erased_data
    assert not places(settings)

    async with ready_node(settings) as node:
        await until_scrubbed(node)


async def test_a_member_that_scrubs_to_stop_does_it_again_for_late_writes(tmp_path, monkeypatch):
    settings = three_nodes(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(scrubbing, "_QUIET_S", NEVER_S)
        async with running(settings) as nodes:
            erased = await write_secret(nodes[0])
            await erase(nodes[0], erased.session_id)
            await nodes[0].scrub()  # as at the beginning of a stop
            assert not places(settings[0])

            await write_late(nodes[1], erased)
            await until(lambda: places(settings[0]))
            await nodes[0].stop()

            patch.undo()
            async with ready_node(settings[0]) as node:
                await until_scrubbed(node)
                assert not places(settings[0])


async def test_a_scrub_waits_for_entries_that_the_journal_still_lacks(tmp_path, monkeypatch):
    settings = three_nodes(tmp_path)
    async with running(settings) as (slow, other, _):
        goes_on = threading.Event()
        write_frame = slow.journal._write_frame  # noqa: SLF001

        def hang(records):
            goes_on.wait()
            return write_frame(records)

        await ask_for_history(other)
        await slow.transfer(other.settings.node_id)
        monkeypatch.setattr(slow.journal, "_write_frame", hang)
        try:
            await erase(other, (await write_secret(other)).session_id)
            await until(lambda: slow.machine.erased_index)
            await until_scrubbed(other)
            assert slow.metrics().has_erased_data
            assert slow.status().checkpoint_index < slow.machine.erased_index
        finally:
            goes_on.set()  # only now does the secret reach this journal

        await until(lambda: not slow.metrics().has_erased_data)
        assert not places(settings[0])


async def test_a_node_that_has_no_time_to_scrub_warns_and_goes_on_after_its_start(
    tmp_path, monkeypatch, caplog
):
    settings = patient(single_node(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(scrubbing, "_QUIET_S", NEVER_S)
        patch.setattr(scrubbing, "_BYTES_PER_S", 1)
        async with ready_node(settings) as node:
            erased = await write_secret(node)
            await until(lambda: "state" in places(settings))
            await erase(node, erased.session_id)
    assert "files keep erased runs" in caplog.text
    assert places(settings)

    caplog.clear()
    async with ready_node(settings) as node:
        await until_scrubbed(node)
        assert not places(settings)
    assert "files keep erased runs" not in caplog.text


async def test_a_scrub_that_lacks_space_says_so_and_is_tried_again(tmp_path, monkeypatch, caplog):
    def disk_usage(_):
        largest_bytes = max(path.stat().st_size for path in tmp_path.glob("*.db"))
        return SimpleNamespace(free=1.5 * largest_bytes)

    monkeypatch.setattr(scrubbing, "_RETRY_S", 0.05)
    monkeypatch.setattr(scrubbing, "shutil", SimpleNamespace(disk_usage=disk_usage))
    settings = single_node(tmp_path)
    async with ready_node(settings) as node:
        erased = await write_secret(node)
        await until(lambda: "state" in places(settings))
        await erase(node, erased.session_id)
        await until(lambda: "still have erased runs: rewriting them needs" in caplog.text)
        assert node.metrics().has_erased_data

        monkeypatch.setattr(scrubbing, "shutil", shutil)
        await until_scrubbed(node)
        assert not places(settings)


async def test_no_checkpoint_follows_a_scrub_whose_file_may_not_be_durable(tmp_path, monkeypatch):
    real_install = state_file.install

    def install(source, path):
        real_install(source, path)
        raise DiskError.of(path, "replace", OSError(errno.EIO, "the directory is not synced"))

    with monkeypatch.context() as patch:
        patch.setattr(state_file, "install", install)
        async with ready_node(single_node(tmp_path)) as node:
            await node.submit(New(7, b"other", b"kept"))
            await erase(node, (await write_secret(node)).session_id)
            await node.scrub()
            assert node.metrics().has_erased_data
            with suppress(OperationError):  # the node may have failed already
                await node.submit(New(7, b"next"))
            async with asyncio.timeout(60):
                assert isinstance(await node.failure(), StorageError)

    async with ready_node(single_node(tmp_path)) as node:
        assert data_of(node, b"other") == b"kept"


async def test_an_erased_run_from_a_peer_does_not_reach_a_scrubbed_history(tmp_path):
    settings = single_node(tmp_path)
    async with ready_node(settings) as node:
        await ask_for_history(node)
        kept = await end(node)
        erased = await end(node, CARD.encode())
        copy = (await node.history.read(lambda file: file.copy(file.covered[0]))).value
        await erase(node, erased)
        await until_scrubbed(node)
    (tmp_path / "history.db").unlink()

    async with ready_node(settings) as node:
        await ended(node)
        found = asyncio.Queue()
        node.history.fill(copy, lambda _: found.put_nowait(places(settings)))
        assert await found.get() == set()
        assert (await ended(node))[0] == [kept]


async def test_a_round_from_a_peer_is_kept_if_it_has_ended_after_the_deletion(tmp_path):
    async with ready_node(single_node(tmp_path)) as node:
        await ask_for_history(node)
        deleted = await end(node)
        await node.submit(DeleteHistory(deleted, DAY_MS))
        await end(node)
        copy = (await node.history.read(lambda file: file.copy(file.covered[0]))).value
    (tmp_path / "history.db").unlink()

    # As if the later run had been the next round of the deleted one.
    later = structs.replace(
        copy.rows[-1], summary=structs.replace(copy.rows[-1].summary, id=deleted)
    )
    async with ready_node(single_node(tmp_path)) as node:
        await ended(node)
        node.history.fill(structs.replace(copy, rows=[later]), lambda _: None)
        assert (await ended(node))[0] == [deleted]


async def test_runs_from_a_peer_lose_their_deleted_details_and_keep_their_summaries(tmp_path):
    async with ready_node(single_node(tmp_path)) as node:
        await ask_for_history(node, History.KEEP)
        runs = [await end(node), await end(node)]
        copy = (await node.history.read(lambda file: file.copy(file.covered[0]))).value
        assert all(row.details for row in copy.rows)
        for run in runs:
            await node.submit(Remove(run, None))  # its details go with its result
        await checkpoint(node)  # so that the next start does not write the rows by itself
    (tmp_path / "history.db").unlink()

    async with ready_node(single_node(tmp_path)) as node:
        assert (await ended(node))[0] == []
        written = asyncio.Queue()
        node.history.fill(copy, written.put_nowait)
        assert await written.get() is None
        assert (await ended(node))[0] == runs
        assert [await details(node, run) for run in runs] == [None, None]
