"""`Node.copy_state` copies the state of a running node."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from ritornello_cluster import ClusterError, Node, OperationError
from ritornello_cluster.backups import CopyInUseError, CopyLateError, StateCopy, copied
from ritornello_cluster.checkpoints import Checkpoints, CheckpointSettings
from ritornello_cluster.replica import ReplicaSettings
from ritornello_cluster.storage.errors import StorageError
from ritornello_cluster.storage.state_file import StateFile, receive
from ritornello_state import StateMachine
from ritornello_state.limits import HOUR_MS
from ritornello_state.operations import New
from tests.cluster.nodes import copies, running, single_node, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.live


async def content(copy: StateCopy) -> bytes:
    found = b""
    while piece := await copy.read(len(found)):
        found += piece
    return found


async def loaded(node: Node, path: Path) -> tuple[StateMachine, StateCopy]:
    """Copy the state of a node, and load the copy."""
    async with node.copy_state() as copy:
        data = await content(copy)
    assert len(data) == copy.size_bytes
    await asyncio.to_thread(path.write_bytes, data)
    machine, summary = receive(str(path), node.settings.cluster_id)
    assert (summary.applied_index, summary.applied_term) == (copy.applied_index, copy.applied_term)
    return machine, copy


async def test_a_copy_has_all_acknowledged_operations(tmp_path: Path) -> None:
    async with running([single_node(tmp_path / "data")]) as (node,):
        for number in range(1, 4):
            await node.submit(New(7, data=b"x" * 100_000, repeat_after_ms=0))
            machine, copy = await loaded(node, tmp_path / "copy")
            assert machine.session_count == number
            assert node.machine.applied_index >= copy.applied_index
            await until(lambda: copies(tmp_path / "data") == [])


async def test_a_follower_copies_operations_that_another_node_acknowledged(tmp_path: Path) -> None:
    async with running(three_nodes(tmp_path)) as nodes:
        for number in range(1, 7):
            await nodes[number % 3].submit(New(7, repeat_after_ms=0))
            machine, _ = await loaded(nodes[(number + 1) % 3], tmp_path / "copy")
            assert machine.session_count == number


async def test_a_copy_does_not_contain_later_operations(tmp_path: Path) -> None:
    async with running([single_node(tmp_path / "data")]) as (node,):
        await node.submit(New(7, data=b"first", repeat_after_ms=0))
        async with node.copy_state() as copy:
            begin = await copy.read(0)
            for _ in range(100):
                await node.submit(New(7, data=b"later" * 1000, repeat_after_ms=0))
            await asyncio.sleep(0.5)  # checkpoints continue meanwhile
            data = await content(copy)
        assert data.startswith(begin)
        await asyncio.to_thread((tmp_path / "copy").write_bytes, data)
        machine, _ = receive(str(tmp_path / "copy"), node.settings.cluster_id)
        assert machine.session_count == 1


async def test_a_node_gives_one_copy_at_a_time(tmp_path: Path) -> None:
    async with running([single_node(tmp_path)]) as (node,):
        async with node.copy_state():
            with pytest.raises(CopyInUseError):
                async with node.copy_state():
                    pass
        async with node.copy_state():
            pass


async def test_a_cancelled_copy_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = asyncio.Event()
    loop = asyncio.get_running_loop()
    real_copy = StateFile.copy

    def copy(file: StateFile, path: str) -> None:
        loop.call_soon_threadsafe(made.set)
        real_copy(file, path)

    monkeypatch.setattr(StateFile, "copy", copy)
    async with running([single_node(tmp_path)]) as (node,):
        await node.submit(New(7, repeat_after_ms=0))

        async def ask() -> None:
            async with node.copy_state():
                raise AssertionError("the task was not cancelled")

        for _ in range(20):
            made.clear()
            asking = asyncio.ensure_future(ask())
            await made.wait()
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)
            assert asking.cancelled()
        await until(lambda: not copies(tmp_path))
        async with node.copy_state():
            pass


async def test_a_copy_fails_if_no_checkpoint_is_written_in_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rarely = ReplicaSettings(checkpoint=CheckpointSettings(interval_ms=HOUR_MS))
    async with running([replace(single_node(tmp_path), replica=rarely)]) as (node,):
        await node.submit(New(7, repeat_after_ms=0))
        with monkeypatch.context() as patch:
            patch.setattr(Checkpoints, "begin", lambda _: None)
            with pytest.raises(CopyLateError, match="within 0 s"):
                async with node.copy_state(timeout_ms=30):
                    pass
        async with node.copy_state():  # `copy_state` starts a checkpoint itself
            pass


async def test_stopping_the_node_ends_its_copy(tmp_path: Path) -> None:
    async with running([single_node(tmp_path)]) as (node,):
        async with node.copy_state() as copy:
            await node.stop()
            with pytest.raises(StorageError):
                await copy.read(0)
        with pytest.raises(OperationError, match="stop"):
            async with node.copy_state():
                pass


async def test_a_node_that_was_not_started_gives_no_copy(tmp_path: Path) -> None:
    with pytest.raises(ClusterError):
        async with Node(single_node(tmp_path)).copy_state():
            pass


async def test_a_copy_that_arrives_during_the_cancellation_is_released() -> None:
    released: list[int] = []
    copy = SimpleNamespace(index=1, term=1, size_bytes=1, release=lambda: released.append(1))
    replica = SimpleNamespace(
        machine=SimpleNamespace(applied_index=0), checkpoints=SimpleNamespace(index=0)
    )
    asked: list[Callable[[object], None]] = []
    store = SimpleNamespace(copy=asked.append)

    async def ask() -> None:
        async with copied(replica, store, timeout_s=1, piece_bytes=1):  # type: ignore[arg-type]
            raise AssertionError("the task was not cancelled")

    asking = asyncio.ensure_future(ask())
    await until(lambda: bool(asked))
    asked[0](copy)
    asking.cancel()
    await asyncio.gather(asking, return_exceptions=True)
    assert asking.cancelled()
    assert released == [1]
