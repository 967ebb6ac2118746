"""Settings that do not fit together are refused, and the error says which value would be valid."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ritornello_cluster import Address, Node, NodeSettings, SettingsError
from ritornello_cluster.checkpoints import CheckpointSettings
from ritornello_cluster.consensus.member import ConsensusSettings
from ritornello_cluster.consensus.messages import AppendEntries, Forward, SnapshotChunk, encode
from ritornello_cluster.double_queue import QueueSettings
from ritornello_cluster.network.settings import TRANSPORT_RANGES, TransportSettings
from ritornello_cluster.replica import ReplicaSettings
from ritornello_cluster.storage.disk import OsDirectory
from ritornello_cluster.storage.journal_files import JournalFiles, JournalSettings
from ritornello_cluster.storage.records import Entry
from ritornello_state import Created
from ritornello_state.limits import KIB, LIMIT_RANGES, MIB, PROPOSER_CHARS_MAX
from ritornello_state.operations import Acquire, New
from tests.cluster.storage.journal_model import IDENTITY

BATCH_MAX_BYTES = LIMIT_RANGES["batch_bytes"].maximum
NUMBER_MAX = 2**48

PLAIN = NodeSettings(Path("data"))


def smallest_accepted(settings: NodeSettings, **changes: object) -> int:
    """The smallest valid value, according to the error message."""
    with pytest.raises(SettingsError) as refused:
        replace(settings, **changes)  # type: ignore[arg-type]
    found = re.search(r"give (\d+) or more$", str(refused.value))
    assert found is not None
    return int(found[1])


@pytest.mark.parametrize("node_id", ["a/b", "/", "a b", "a\n", "a:1", "n\u00f6de"])
def test_special_characters_in_a_node_id_are_refused(node_id: str) -> None:
    # A consumer of node "a/b" would look like an earlier consumer of node "a".
    peers = {name: Address("127.0.0.1", 1) for name in ("a", "c", node_id)}
    refused: tuple[dict[str, Any], ...] = ({"node_id": node_id}, {"node_id": "a", "peers": peers})
    for changes in refused:
        with pytest.raises(SettingsError, match=r"write it with ASCII letters, digits, '\.', '-'"):
            replace(PLAIN, **changes)


@pytest.mark.parametrize("node_id", ["", "n" * (PROPOSER_CHARS_MAX + 1)])
def test_the_length_of_a_node_id_is_limited(node_id: str) -> None:
    peers = {name: Address("127.0.0.1", 1) for name in ("a", "c", node_id)}
    refused: tuple[dict[str, Any], ...] = ({"node_id": node_id}, {"node_id": "a", "peers": peers})
    for changes in refused:
        with pytest.raises(SettingsError, match=f"1 to {PROPOSER_CHARS_MAX} characters, not "):
            replace(PLAIN, **changes)


def test_host_names_are_valid_node_ids() -> None:
    ids = ("node-1.example.org", "Node_2", "3")
    peers = {name: Address("127.0.0.1", 1) for name in ids}
    for name in ids:
        assert len(replace(PLAIN, node_id=name, peers=peers).others) == 2


@pytest.mark.live
async def test_the_longest_node_id_leaves_room_for_consumer_names(tmp_path: Path) -> None:
    longest = replace(PLAIN, data_directory=tmp_path, node_id="n" * PROPOSER_CHARS_MAX)
    async with Node(replace(longest, tunes_collector=False)) as node:
        await node.wait_until_ready()
        consumer = node.consumer(b"c" * 64)
        assert isinstance(await node.submit(New(7, consumer=consumer)), Created)
        assert await node.submit(Acquire((7,), consumer=consumer)) == ()


@pytest.mark.slow
def test_a_frame_of_the_journal_holds_the_largest_batch(tmp_path: Path) -> None:
    frame_bytes = smallest_accepted(PLAIN, journal=JournalSettings(frame_max_bytes=64 * KIB))
    assert (
        smallest_accepted(PLAIN, journal=JournalSettings(frame_max_bytes=frame_bytes - 1))
        == frame_bytes
    )
    settings = JournalSettings(frame_max_bytes=frame_bytes)
    replace(PLAIN, journal=settings)
    with OsDirectory(str(tmp_path)) as directory:
        files, _ = JournalFiles.open(directory, IDENTITY, settings)
        files.append([Entry(2, 1, bytes(BATCH_MAX_BYTES))])
        files.close()


@pytest.mark.slow
def test_a_frame_of_the_transport_holds_the_largest_message() -> None:
    frame_bytes = smallest_accepted(PLAIN, transport=TransportSettings(frame_bytes=64 * KIB))
    assert (
        smallest_accepted(PLAIN, transport=TransportSettings(frame_bytes=frame_bytes - 1))
        == frame_bytes
    )
    replace(PLAIN, transport=TransportSettings(frame_bytes=frame_bytes))
    batch = bytes(BATCH_MAX_BYTES)
    one = ((NUMBER_MAX, batch),)
    assert (
        len(encode(AppendEntries(NUMBER_MAX, NUMBER_MAX, NUMBER_MAX, NUMBER_MAX, one)))
        <= frame_bytes
    )
    assert len(encode(Forward(NUMBER_MAX, NUMBER_MAX, NUMBER_MAX, batch))) <= frame_bytes


@pytest.mark.slow
def test_a_frame_of_the_transport_holds_the_configured_message_sizes() -> None:
    message_bytes = 40 * MIB
    consensus = ConsensusSettings(message_bytes=message_bytes)
    assert smallest_accepted(PLAIN, replica=ReplicaSettings(consensus=consensus)) >= 80 * MIB
    chunk_bytes = 80 * MIB
    checkpoint = CheckpointSettings(chunk_bytes=chunk_bytes)
    frame_bytes = smallest_accepted(PLAIN, replica=ReplicaSettings(checkpoint=checkpoint))
    chunk = SnapshotChunk(NUMBER_MAX, NUMBER_MAX, NUMBER_MAX, bytes(chunk_bytes))
    assert len(encode(chunk)) <= frame_bytes


def test_many_small_entries_fit_into_a_message() -> None:
    # Even the smallest real batch is larger than these entries.
    entries = ((NUMBER_MAX, bytes(16)),) * (MIB // 16)
    message = AppendEntries(NUMBER_MAX, NUMBER_MAX, NUMBER_MAX, NUMBER_MAX, entries)
    assert len(encode(message)) <= 2 * MIB + KIB


def test_the_send_buffer_holds_all_data_in_flight() -> None:
    default = TRANSPORT_RANGES["send_buffer_bytes"].default
    wide = TransportSettings(frame_bytes=256 * MIB, send_buffer_bytes=16 * 1024 * MIB)
    settings = replace(PLAIN, transport=wide)
    low = TransportSettings(send_buffer_bytes=MIB)
    assert smallest_accepted(settings, transport=low) <= default
    queue = QueueSettings(pipelined_batches=100)
    assert smallest_accepted(PLAIN, replica=ReplicaSettings(queue=queue)) > default
