"""The checkpoint thread works in order, answers on the event loop, and never blocks it."""

import asyncio
import errno
import gc
import logging
import os
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from ritornello_cluster.storage.checkpoint import (
    CheckpointArrival,
    CheckpointCopy,
    CheckpointThread,
)
from ritornello_cluster.storage.errors import (
    ClosedError,
    DamagedError,
    DiskError,
    StorageError,
    TooLargeError,
)
from ritornello_cluster.storage.state_file import StateFile, Summary, file_digest
from ritornello_state import Item, StateMachine
from tests.cluster.storage.state_files import (
    CLUSTER,
    Log,
    checkpoint,
    created,
    listing,
    listing_at,
    listing_of,
    opened,
    steps,
    verify,
)
from tests.state.disk import whole
from tests.support.waiting import until


async def ask(method: Callable[..., None], *arguments: Any) -> Any:
    """Call a method of the thread, and wait for its answer."""
    loop = asyncio.get_running_loop()
    answer = loop.create_future()
    method(*arguments, answer.set_result)
    return await asyncio.wait_for(answer, 60)


def load(thread: CheckpointThread, path: str, then: Callable[[object], None]) -> None:
    thread.ask(lambda: thread.load(path), then)


def copy_to(thread: CheckpointThread, path: str, then: Callable[[Any], None]) -> None:
    """Copy the checkpoint to a file that stays."""
    thread.ask(lambda: thread._file.copy(path), then, is_copy=True)  # noqa: SLF001


async def written(thread: CheckpointThread, machine: StateMachine, term: int = 1) -> None:
    capture = machine.capture_changes()
    assert await ask(thread.begin) is None
    for piece in capture.pieces(5_000):
        assert await ask(thread.put, piece) is None
    assert await ask(thread.commit, machine.applied_index, term) is None
    capture.commit()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state.db"


@pytest_asyncio.fixture
async def thread(path: Path) -> AsyncIterator[CheckpointThread]:
    thread = CheckpointThread(created(path), asyncio.get_running_loop())
    yield thread
    await ask(thread.close)


async def test_checkpoints_are_written_in_the_background(
    thread: CheckpointThread, path: Path
) -> None:
    log = steps(1)
    for _ in range(4):
        log.step()
        await written(thread, log.machine, term=4)
    assert await ask(thread.close) is None
    with closing(opened(path)) as file:
        assert (file.applied_index, file.applied_term) == (5, 4)
        assert listing_of(file) == listing(whole(log.machine))


async def test_answers_come_in_order_and_on_the_loop(thread: CheckpointThread) -> None:
    log = steps(1)
    said: list[tuple[str, object, int]] = []

    def say(word: str) -> Callable[[object], None]:
        return lambda answer: said.append((word, answer, threading.get_ident()))

    capture = log.machine.capture_changes()
    thread.begin(say("begin"))
    for piece in capture.pieces(5_000):
        thread.put(piece, say("put"))
    thread.commit(1, 1, say("commit"))
    thread.begin(say("begin"))
    assert said == []
    assert await ask(thread.rollback) is None
    words = [word for word, _, _ in said]
    assert words[0] == "begin"
    assert set(words[1:-2]) == {"put"}
    assert words[-2:] == ["commit", "begin"]
    assert {answer for _, answer, _ in said} == {None}
    assert {ident for _, _, ident in said} == {threading.get_ident()}


async def test_a_rollback_leaves_the_last_checkpoint(thread: CheckpointThread, path: Path) -> None:
    log = steps(2)
    await written(thread, log.machine)
    log.step()
    capture = log.machine.capture_changes()
    assert await ask(thread.begin) is None
    assert await ask(thread.put, capture.next_piece()) is None
    capture.abandon()
    assert await ask(thread.rollback) is None
    assert await ask(copy_to, thread, str(path) + ".bak") is None
    assert verify(str(path) + ".bak", CLUSTER).applied_index == 2
    await written(thread, log.machine)
    assert await ask(copy_to, thread, str(path) + ".bak") is None
    assert verify(str(path) + ".bak", CLUSTER).digest == log.machine.digest()


async def test_a_copy_waits_for_the_end_of_a_checkpoint(thread: CheckpointThread) -> None:
    log = steps(1)
    await written(thread, log.machine)
    log.step()
    capture = log.machine.capture_changes()
    copies: list[CheckpointCopy | StorageError] = []
    assert await ask(thread.begin) is None
    thread.copy(copies.append)
    for piece in capture.pieces():
        assert await ask(thread.put, piece) is None
    assert copies == []
    assert await ask(thread.commit, 2, 3) is None
    capture.commit()
    await ask(thread.rollback)  # changes nothing, but is answered after the copy is finished
    (copy,) = copies
    assert isinstance(copy, CheckpointCopy)
    assert (copy.index, copy.term) == (2, 3)
    copy.release()


async def test_misuse_is_answered_with_an_error_and_does_not_end_the_thread(
    thread: CheckpointThread, caplog: pytest.LogCaptureFixture
) -> None:
    for wrong in (
        (thread.put, [Item(99, 0, ())]),
        (thread.commit, 1, 1),
        (copy_to, thread, "/nowhere/copy"),
    ):
        error = await ask(*wrong)
        assert isinstance(error, StorageError)
        assert isinstance(error.__cause__, RuntimeError)
    assert len(caplog.records) == 3
    await written(thread, steps(2).machine)


async def test_disk_errors_are_answered_and_do_not_end_the_thread(thread: CheckpointThread) -> None:
    await written(thread, steps(1).machine)
    assert isinstance(await ask(copy_to, thread, "/nowhere/copy"), DiskError)
    assert isinstance(await ask(load, thread, "/nowhere/copy"), DiskError)
    assert isinstance(await ask(thread.install, "/nowhere/copy"), DiskError)
    await written(thread, steps(2).machine)


@pytest.mark.parametrize("step", ["digest", "open", "fstat", "unlink"])
async def test_a_failed_copy_leaves_no_file(
    thread: CheckpointThread, path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    await written(thread, steps(1).machine)

    def fail(*_: object, **__: object) -> None:
        undone.undo()
        raise OSError(errno.EIO, "Input/output error")

    before = descriptors()
    real_copy = StateFile.copy

    def copy(self: StateFile, to: str) -> None:
        real_copy(self, to)
        owner: object = {"digest": Path, "unlink": Path}.get(step, os)
        undone.setattr(owner, {"digest": "open"}.get(step, step), fail)

    with pytest.MonkeyPatch.context() as undone:
        monkeypatch.setattr(StateFile, "copy", copy)
        error = await ask(thread.copy)
    assert isinstance(error, DiskError)
    assert error.errno == errno.EIO
    assert descriptors() == before
    assert not list(path.parent.glob("*.copy-*"))


async def test_closing_the_thread_removes_unreleased_copies(
    thread: CheckpointThread,
) -> None:
    await written(thread, steps(1).machine)
    before = descriptors()
    copies = [await ask(thread.copy) for _ in range(3)]
    assert len(descriptors() - before) == 3
    copies[0].release()
    assert await ask(thread.close) is None
    assert not descriptors() & {f"{thread.path}.copy-{number} (deleted)" for number in (1, 2, 3)}
    copies[1].release()  # comes too late
    assert isinstance(await ask(copies[2].read, 0, 10), ClosedError)


def descriptors() -> set[str]:
    """Files that this process has open."""
    found = set()
    for one in Path("/dev/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor that `iterdir` used is closed by now
            found.add(str(one.readlink()))
    return found


def size_of(path: str) -> int:
    return Path(path).stat().st_size


# Transfer between nodes


async def transfer(copy: CheckpointCopy, arrival: CheckpointArrival, size: int = 10_000) -> None:
    """Transfer a copy."""
    for offset in range(0, copy.size_bytes, size):
        data = await ask(copy.read, offset, min(size, copy.size_bytes - offset))
        assert isinstance(data, bytes)
        assert await ask(arrival.write, offset, data) is None


async def test_a_follower_installs_a_checkpoint_and_continues(
    thread: CheckpointThread, tmp_path: Path
) -> None:
    log = steps(5)
    await written(thread, log.machine, term=6)
    copy = await ask(thread.copy)
    log.step()
    await written(thread, log.machine)  # a later checkpoint does not change the copy
    (tmp_path / "other").mkdir()
    other = tmp_path / "other" / "state.db"
    follower = CheckpointThread(created(other), asyncio.get_running_loop())
    arrival = follower.begin_arrival(copy.size_bytes)
    await transfer(copy, arrival)
    machine, index, term = await ask(arrival.verify, copy.digest)
    assert (index, term, machine.applied_index) == (5, 6, 5)
    assert machine.digest() == steps(5).machine.digest()
    assert await ask(arrival.install) is None
    arrival.discard()
    copy.release()
    Log(machine).step()
    await written(follower, machine)
    assert await ask(follower.close) is None
    assert listing_at(other) == listing(whole(log.machine))
    assert {one.name for one in other.parent.iterdir()} <= {"state.db", "state.db-journal"}
    assert isinstance(await ask(copy.read, 0, 1), ClosedError)


async def test_a_copy_damaged_in_transit_is_not_loaded(
    thread: CheckpointThread, path: Path
) -> None:
    await written(thread, steps(3).machine)
    copy = await ask(thread.copy)
    arrival = thread.begin_arrival(copy.size_bytes)
    await transfer(copy, arrival)
    assert await ask(arrival.write, 5_000, b"?") is None
    assert isinstance(await ask(arrival.verify, copy.digest), DamagedError)
    too_much = await ask(arrival.write, copy.size_bytes - 1, b"??")
    assert isinstance(too_much, TooLargeError)
    assert isinstance(await ask(arrival.write, -1, b"?"), TooLargeError)
    assert isinstance(await ask(copy.read, copy.size_bytes - 1, 2), DamagedError)
    arrival.discard()
    assert isinstance(await ask(arrival.write, 0, b"?"), ClosedError)
    assert not list(path.parent.glob("state.db.*"))
    copy.release()


async def test_another_clusters_copy_is_not_loaded(
    thread: CheckpointThread, tmp_path: Path
) -> None:
    with closing(StateFile.create(str(tmp_path / "theirs"), "cluster-2")) as file:
        checkpoint(file, steps(1).machine)
    error = await ask(load, thread, str(tmp_path / "theirs"))
    assert type(error).__name__ == "WrongIdentityError"


async def test_verifying_returns_the_state_and_a_summary(
    thread: CheckpointThread, path: Path
) -> None:
    log = steps(3)
    await written(thread, log.machine, term=2)
    copy = str(path) + ".bak"
    assert await ask(copy_to, thread, copy) is None
    collecting = gc.isenabled()
    machine, summary = await ask(load, thread, copy)
    assert gc.isenabled() == collecting
    assert listing(whole(machine)) == listing(whole(log.machine))
    size_bytes = size_of(copy)
    count = machine.session_count
    assert summary == Summary(3, 2, log.machine.digest(), count, size_bytes, CLUSTER)
    assert len(file_digest(copy)) == 32


async def test_copies_of_a_killed_process_are_removed(path: Path) -> None:
    for name in ("state.db.copy-1", "state.db.copy-2.part", "state.db.arrival-7", "state.db.bak"):
        path.with_name(name).write_bytes(b"old")
    thread = CheckpointThread(created(path), asyncio.get_running_loop())
    assert await ask(thread.rollback) is None
    assert {one.name for one in path.parent.glob("state.db.[abc]*")} == {"state.db.bak"}
    assert await ask(thread.close) is None


# Closing


@pytest.mark.live
async def test_requests_after_close_are_refused(thread: CheckpointThread, path: Path) -> None:
    await written(thread, steps(1).machine)
    answers: list[object] = []
    thread.begin(answers.append)
    thread.copy(answers.append)  # waits until the checkpoint is finished
    thread.close(answers.append)
    thread.begin(answers.append)
    await until(lambda: len(answers) >= 4)
    begun, copied, closed, refused = answers
    assert begun is None
    assert isinstance(copied, ClosedError)
    assert closed is None
    assert isinstance(refused, ClosedError)
    assert isinstance(await ask(thread.put, []), ClosedError)
    opened(path).close()


@pytest.mark.live
async def test_closing_does_not_wait_for_loading(
    thread: CheckpointThread, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ritornello_cluster.storage.state_reading.PIECE_ITEMS", 1)
    await written(thread, steps(5).machine)
    assert await ask(copy_to, thread, str(path) + ".bak") is None
    answers: list[object] = []
    load(thread, str(path) + ".bak", answers.append)
    thread.close(answers.append)
    await until(lambda: len(answers) >= 2)
    assert isinstance(answers[0], ClosedError)
    assert answers[1] is None


def test_answers_for_a_closed_event_loop_are_logged(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    loop = asyncio.new_event_loop()
    loop.close()
    thread = CheckpointThread(created(path), loop)
    with caplog.at_level(logging.WARNING):
        thread.begin(lambda _: None)
        thread.close(lambda _: None)
        for one in threading.enumerate():
            if one.name == "checkpoint":
                one.join(60)
    assert caplog.text.count("the event loop closed before") == 2


@pytest.mark.slow
async def test_the_event_loop_runs_while_a_state_is_loaded(
    thread: CheckpointThread, path: Path
) -> None:
    await written(thread, steps(150).machine)
    assert await ask(copy_to, thread, str(path) + ".bak") is None
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    counting = asyncio.create_task(count())
    await ask(load, thread, str(path) + ".bak")
    counting.cancel()
    with suppress(asyncio.CancelledError):
        await counting
    assert turns > 2  # the loop also ran during loading, not only before and after
