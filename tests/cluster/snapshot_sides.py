"""The sides of a snapshot's transfer, without disk or network."""

from collections.abc import Callable

from ritornello_cluster.checkpoints import CheckpointSettings, Copy
from ritornello_cluster.consensus.log import Recovered
from ritornello_cluster.consensus.member import ConsensusSettings
from ritornello_cluster.consensus.messages import (
    AppendEntriesRejected,
    Message,
    SnapshotChunk,
    SnapshotChunkWritten,
    SnapshotInstalled,
    SnapshotOffer,
)
from ritornello_cluster.snapshots import Snapshots
from ritornello_cluster.storage.errors import StorageError
from ritornello_state import StateMachine
from tests.cluster.consensus.rig import Rig
from tests.simulation.store import CheckpointDisk, VirtualCopy, VirtualStore

INDEX, TERM = 10, 1  # the leader's checkpoint; its log has only later entries
DATA = bytes(250)
SETTINGS = CheckpointSettings(chunk_bytes=100)
CHECK_S = 0.1  # a replica checks its snapshots at this interval


class FakeStore(VirtualStore):
    """A store whose checkpoint is a fixed sequence of bytes."""

    copies = 0
    error: StorageError | None = None

    def copy(self, then: Callable[[Copy | StorageError], None]) -> None:
        self.copies += 1
        self.later(then, self.error or VirtualCopy(self, DATA, INDEX, TERM))


class Side(Rig):
    """A member with its snapshots."""

    def __init__(self, recovered: Recovered) -> None:
        patient = ConsensusSettings(quorum_timeout_ms=10**9)  # the other members may stay silent
        super().__init__(recovered, settings=patient)
        self.store = FakeStore(self.world, self.host, CheckpointDisk())
        self.snapshots = Snapshots(self, self.store, self.host, SETTINGS)

    def on_behind(self, peer: str) -> None:
        self.snapshots.offer(peer)

    def on_message(self, peer: str, message: Message) -> None:
        match message:
            case SnapshotOffer():
                self.snapshots.on_offer(peer, message)
            case SnapshotChunk():
                self.snapshots.on_chunk(peer, message)
            case SnapshotChunkWritten():
                self.snapshots.on_chunk_written(peer, message)
            case SnapshotInstalled():
                self.snapshots.on_installed(peer, message)
            case _:
                raise AssertionError(message)

    def pause_for_install(self) -> None:
        raise AssertionError("no valid snapshot arrives here")

    def install(self, machine: StateMachine, index: int, term: int) -> None:
        raise AssertionError((machine, index, term))

    def pass_time(self, seconds: float = CHECK_S) -> None:
        until_s = self.world.now_s + seconds
        while self.world.now_s < until_s - 1e-6:
            self.run(CHECK_S)
            self.snapshots.check()


class Leader(Side):
    """A leader whose follower b is played by the test."""

    def __init__(self) -> None:
        super().__init__(Recovered(INDEX, TERM, term=TERM, commit_index=INDEX))
        self.lead()
        self.sync()
        self.fall_behind()

    def fall_behind(self) -> None:
        """Let b report that it has no entries."""
        probed_index = self.member.replication.progress["b"].probed_index
        self.deliver("b", AppendEntriesRejected(self.member.term, probed_index, 1))

    def reconnect(self) -> None:
        self.snapshots.on_disconnected("b")
        self.member.on_disconnected("b")
        self.member.on_connected("b", 1)
        self.run()
        self.fall_behind()

    def next_offer(self) -> tuple[SnapshotOffer, float]:
        """Wait for an offer to b. Returns the offer, and how many seconds passed."""
        began_s = self.world.now_s
        while not (offers := self.take(SnapshotOffer, "b")):
            self.pass_time()
            assert self.world.now_s < began_s + 200
        (offer,) = offers
        assert isinstance(offer, SnapshotOffer)
        return offer, round(self.world.now_s - began_s, 1)

    def refuse(self, offer: SnapshotOffer, *, at: int = 0) -> None:
        """Let b accept the first `at` bytes of a copy, and then refuse the copy."""
        term, transfer = self.member.term, offer.transfer
        for offset in range(0, at + 1, 50):
            self.deliver("b", SnapshotChunkWritten(term, transfer, offset))
        self.deliver("b", SnapshotInstalled(term, transfer, 0))

    def waits(self, count: int) -> list[float]:
        """Refuse `count` offers. Returns how many seconds passed before each offer."""
        waits = []
        for _ in range(count):
            offer, waited_s = self.next_offer()
            self.refuse(offer)
            waits.append(waited_s)
        return waits
