"""Sessions remember which messages their holders have got, wherever their data is moved."""

import asyncio
import lzma
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ritornello_api.commands.disk import STATE, read_checkpoint
from ritornello_cluster import Node, OperationError
from ritornello_state import Phase, StateMachine, encode, encode_batch
from ritornello_state.levels import INBOXES_LEVEL
from ritornello_state.limits import SEQUENCE_MAX
from ritornello_state.operations import AcquireSession, Handled, Remove, Send, Store
from ritornello_state.results import Dropped
from tests.api.commands.disks import run
from tests.api.commands.test_recover import changed_record_only
from tests.crash.test_upgrades import source
from tests.formats.test_formats import settings, unpack
from tests.formats.write import CHATS, stored
from tests.waiting import until

SAVED = Path(__file__).parent / "df4a93b"
EARLIER = "6336c95"  # 0.8.0, with level 11

HELD = (CHATS, b"held")
HANDLED = (CHATS, b"handled")
PLAIN = (CHATS, b"plain")

# Sends a message to two sessions, and prints the messages of the second.
EARLIER_NODE = """
import asyncio, pathlib, sys
from ritornello_cluster import Node, NodeSettings
from ritornello_state.operations import Send

async def main():
    async with Node(NodeSettings(pathlib.Path(sys.argv[1]), "node-1", "formats")) as node:
        await node.wait_until_ready()
        assert node.machine.level == 11
        for key in (b"handled", b"held"):
            sent = await node.submit(Send((12, key), "said", b"old", b"first"))
        print(*(message.data.decode() for message in node.machine.messages(sent.session_id)))

asyncio.run(main())
"""


def messages(machine: StateMachine, target: tuple[int, bytes]) -> dict[int, bytes]:
    found = machine.messages(machine.session(target).session_id)
    return {message.number: message.data for message in found}


def test_saved_inboxes_decide_the_verdicts_of_their_holders(tmp_path: Path) -> None:
    # Without a node, because it would end the leases of the saved holders.
    unpack(SAVED, tmp_path)
    machine = stored(tmp_path)
    operations = [Remove(target, machine.session(target).epoch) for target in (HELD, PLAIN)]
    operations.append(Send(HANDLED, "said", b"three"))
    batch = encode_batch("node-1", SEQUENCE_MAX, 0, machine.term, [*map(encode, operations)])
    held, plain, _ = machine.apply(machine.applied_index + 1, batch).results

    assert not isinstance(held, Dropped)
    assert machine.session(HELD).data == b"second"
    assert messages(machine, HELD) == {0: b"late"}
    assert plain.dropped_messages == 1
    assert messages(machine, HANDLED) == {2: b"three"}


def restore_a_new_backup(old: Path, new: Path) -> None:
    backup = old.with_name("backup.db")
    assert run("backup", "--data-directory", old, "--output", backup).exit_code == 0
    assert run("restore", "--from", backup, "--data-directory", new).exit_code == 0


def restore_the_saved_backup(old: Path, new: Path, version: int = 112) -> None:
    backup = old.with_name("backup.db")
    backup.write_bytes(lzma.decompress(SAVED.with_name(f"backup-{version}.db.xz").read_bytes()))
    assert run("restore", "--from", backup, "--data-directory", new).exit_code == 0


def salvage_a_damaged_checkpoint(old: Path, new: Path) -> None:
    changed_record_only(old)
    assert "new cluster" in run("recover", "--data-directory", old, "--salvage", new).stdout


@pytest.mark.live
@pytest.mark.parametrize(
    "move", [restore_a_new_backup, restore_the_saved_backup, salvage_a_damaged_checkpoint]
)
async def test_a_new_cluster_continues_the_conversations(move: Any, tmp_path: Path) -> None:
    unpack(SAVED, tmp_path / "old")
    await asyncio.to_thread(move, tmp_path / "old", tmp_path / "new")
    async with Node(settings(tmp_path / "new")) as node:
        await node.wait_until_ready()
        assert node.machine.session(HANDLED).phase is Phase.WAITING
        await node.submit(Send(HANDLED, "said", b"three"))
        assert node.machine.session(HANDLED).phase is Phase.READY
        assert messages(node.machine, HANDLED) == {2: b"three"}

        # The old holder is gone. The next one gets the late message, so that begins no session.
        held: Any = await node.submit(AcquireSession(HELD))
        assert messages(node.machine, HELD) == {0: b"early", 1: b"late"}
        await node.submit(Handled(2, Remove(HELD, held.epoch)))
        assert node.machine.session(HELD) is None

        removed: Any = await node.submit(Remove(PLAIN, None))
        assert removed.dropped_messages == 1


@pytest.mark.live
@pytest.mark.parametrize(
    "move", [partial(restore_the_saved_backup, version=113), salvage_a_damaged_checkpoint]
)
def test_a_new_cluster_has_the_starts_and_former_keys(move: Any, tmp_path: Path) -> None:
    unpack(SAVED.with_name("level-13"), tmp_path / "old")
    move(tmp_path / "old", tmp_path / "new")
    machine = stored(tmp_path / "new")
    assert machine.starts(machine.session(HELD).session_id) == [b"second"]
    [result_id] = machine.superseded_ids(CHATS, b"renewed")
    assert machine.session(result_id).data == b"result"


async def run_earlier_node(root: Path, directory: Path) -> list[bytes]:
    path = os.pathsep.join(str(root / folder) for folder in ("cluster", "state"))
    command = sys.executable, "-P", "-c", EARLIER_NODE, directory
    process = await asyncio.create_subprocess_exec(
        *command, env=os.environ | {"PYTHONPATH": path}, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    return output.split()


@pytest.mark.needs("history")
async def test_messages_outlast_a_rollback_and_an_upgrade(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    earlier = source(EARLIER, tmp_path_factory.mktemp("earlier"))
    await run_earlier_node(earlier, tmp_path)

    async with Node(settings(tmp_path, INBOXES_LEVEL - 1)) as node:
        await node.wait_until_ready()
        held: Any = await node.submit(AcquireSession(HELD))
        await node.submit(Send(HELD, "said", b"new", b"unused"))
        with pytest.raises(OperationError, match="unknown_operation"):
            await node.submit(Handled(1, Store(HELD, held.epoch)))
        await node.submit(Store(HELD, held.epoch))
    assert await run_earlier_node(earlier, tmp_path) == [b"old", b"new", b"old"]

    async with Node(settings(tmp_path)) as node:
        await node.wait_until_ready()
        await until(lambda: node.machine.level >= INBOXES_LEVEL)
        held = await node.submit(AcquireSession(HELD))
        await node.submit(Send(HELD, "said", b"late", b"second"))
        await node.submit(Remove(HELD, held.epoch))

        held = await node.submit(AcquireSession(HANDLED))
        await node.submit(Handled(2, Store(HANDLED, held.epoch)))
        await node.submit(Send(HANDLED, "said", b"three"))

    machine = read_checkpoint(tmp_path / STATE).machine
    assert machine.session(HELD).data == b"second"
    assert messages(machine, HELD) == {0: b"late"}
    assert messages(machine, HANDLED) == {2: b"three"}
