"""The settings of a node. Only the data directory has no default."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ritornello_cluster.failures import SettingsError
from ritornello_cluster.history.keeper import HistorySettings
from ritornello_cluster.memory import derived_limit
from ritornello_cluster.network.settings import Address, Bind, Security, TransportSettings
from ritornello_cluster.replica import ReplicaSettings
from ritornello_cluster.storage.journal_files import JournalSettings
from ritornello_cluster.storage.records import ENTRY_OVERHEAD_BYTES
from ritornello_cluster.storage.segments import FRAME_BYTES
from ritornello_state.limits import (
    HOUR_MS,
    KIB,
    LIMIT_RANGES,
    PROPOSER_CHARS_MAX,
    SECOND_MS,
    bounded,
)

LOOPBACK = Address("127.0.0.1", 0)

_NODE_ID = re.compile(r"[A-Za-z0-9._-]+")

_BATCH_MAX_BYTES = LIMIT_RANGES["batch_bytes"].maximum
# Upper bound for the size of a message without its batch or chunk. The real size is below 100
# bytes.
_MESSAGE_OVERHEAD_BYTES = KIB
# `message_bytes` counts only commands, but each entry needs up to 15 more bytes. So a message with
# many small entries can be up to twice as large.
_ENTRIES_FACTOR = 2


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The settings of a node.

    Without peers, the node is a cluster by itself, and does not listen for connections.
    """

    data_directory: Path
    node_id: str = "node-1"
    cluster_id: str = "ritornello"  # nodes and disks of other clusters are refused
    bind: Bind = LOOPBACK
    # All nodes of a new cluster, with or without this node. Must be the same on all nodes.
    peers: Mapping[str, Address] = field(default_factory=dict)
    security: Security = field(default_factory=Security)
    transport: TransportSettings = field(default_factory=TransportSettings)
    journal: JournalSettings = field(default_factory=JournalSettings)
    replica: ReplicaSettings = field(default_factory=ReplicaSettings)
    timeout_ms: int = bounded(
        10 * SECOND_MS,
        10,
        HOUR_MS,
        "The timeout of an operation, unless the caller sets one.",
    )
    stop_timeout_ms: int = bounded(
        10 * SECOND_MS,
        1,
        HOUR_MS,
        "How long a stopping node may take to transfer leadership and write a final checkpoint, "
        "and the same again to close everything. http.drain_ms and http.leave_min_ms come before "
        "that. So a supervisor should wait for the longer of these two, plus twice this time, plus "
        "10 seconds.",
    )
    # Exclude the state from Python's garbage collection (see docs/design.md). This changes the
    # collector of the whole process, so switch it off if that disturbs other code.
    tunes_collector: bool = True
    # The limit for the state's size that this node sets as the leader, unless an operator has set a
    # limit. With 0, the node sets no limit.
    state_bytes: int = field(default_factory=derived_limit)
    history: HistorySettings = field(default_factory=HistorySettings)

    def __post_init__(self) -> None:
        _check_node_id("node_id", self.node_id)
        for peer in self.peers:
            _check_node_id("a peer's id", peer)
        for name in ("timeout_ms", "stop_timeout_ms"):
            if getattr(self, name) < 1:
                raise SettingsError(f"{name} is {getattr(self, name)}; it must be 1 or more")
        self._check_sizes()

    def _check_sizes(self) -> None:
        """Refuse limits that are too low for the largest batch.

        The size of batches is a replicated limit, which can change at any time. So its highest
        possible value counts.
        """
        consensus = self.replica.consensus
        checkpoint = self.replica.checkpoint
        _check_at_least(
            "journal.frame_max_bytes",
            self.journal.frame_max_bytes,
            FRAME_BYTES + ENTRY_OVERHEAD_BYTES + _BATCH_MAX_BYTES,
            f"a batch, of up to {_BATCH_MAX_BYTES} bytes, is written in one frame",
        )

        message_bytes = _MESSAGE_OVERHEAD_BYTES + max(
            _BATCH_MAX_BYTES,
            consensus.message_bytes * _ENTRIES_FACTOR,
            checkpoint.chunk_bytes,
        )
        _check_at_least(
            "transport.frame_bytes",
            self.transport.frame_bytes,
            message_bytes,
            f"a batch, of up to {_BATCH_MAX_BYTES} bytes, is sent in one frame, and so are "
            "replica.consensus.message_bytes of entries and replica.checkpoint.chunk_bytes",
        )

        # A leader sends the window, one message beyond it, and chunks of a snapshot. A follower
        # sends batches. Add both, because after a change of leader, the buffer may contain both.
        waiting_bytes = (
            consensus.window_bytes
            + message_bytes
            + checkpoint.chunk_bytes * checkpoint.chunks_in_flight
            + message_bytes * self.replica.queue.pipelined_batches
        )
        _check_at_least(
            "transport.send_buffer_bytes",
            self.transport.send_buffer_bytes,
            waiting_bytes,
            "with large batches, one peer needs more, and its connection is dropped when the "
            "buffer is full",
        )

    @property
    def others(self) -> dict[str, Address]:
        return {name: address for name, address in self.peers.items() if name != self.node_id}


def _check_node_id(name: str, node_id: str) -> None:
    """Refuse an id that is too long, or has other characters than letters, digits and `.-_`.

    Consumers are named `node/incarnation/name`, and a restarted node finds its earlier consumers by
    this name.
    """
    if not 1 <= len(node_id) <= PROPOSER_CHARS_MAX:
        raise SettingsError(f"{name} has 1 to {PROPOSER_CHARS_MAX} characters, not {len(node_id)}")
    if not _NODE_ID.fullmatch(node_id):
        raise SettingsError(
            f"{name} is {node_id!a}; write it with ASCII letters, digits, '.', '-' and '_' only"
        )


def _check_at_least(name: str, value: int, least: int, why: str) -> None:
    if value < least:
        raise SettingsError(f"{name} is {value}, but {why}: give {least} or more")
