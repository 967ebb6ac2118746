"""Sends a snapshot to a follower whose next entry is no longer in the leader's log.

The leader sends a copy of its checkpoint in chunks, a few at a time. The follower first verifies
the whole copy. Then it replaces its own checkpoint, and its log begins after the snapshot. Each
transfer has a number, and chunks have offsets, so chunks of other transfers or out of order are
ignored.

Heartbeats wait behind the chunks in flight. So the window starts small, and doubles with each round
trip only while chunks do not queue, as they do before a thin link or a slow disk.

A transfer fails if the follower's disk is full, or if it cannot load the copy. The leader can tell
these two cases apart by how much the follower has written. Each attempt costs the leader a copy of
the whole checkpoint. So the leader pauses after a failure, and doubles the pause each time. A new
connection ends the pause, because the follower may have been restarted with more space.
"""

import logging
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import NamedTuple

from ritornello_cluster.checkpoints import Arrival, CheckpointSettings, Copy, Owner, Store
from ritornello_cluster.consensus.host import Host
from ritornello_cluster.consensus.messages import (
    SnapshotChunk,
    SnapshotChunkWritten,
    SnapshotInstalled,
    SnapshotOffer,
)
from ritornello_cluster.storage.errors import DiskFullError, StorageError, TooLargeError
from ritornello_state import StateMachine

_LOADING_FACTOR = 20  # the timeout is this many times longer while a state is copied or loaded
_RESEND_S = 1.0  # resend after this time without an answer; the follower's disk may be slow
_WINDOW_MIN_CHUNKS = 2  # one is on its way while the follower writes the other
_QUEUED_S = 0.2  # a chunk has queued if it took this much longer than the fastest one
_PAUSE_MIN_S = 1.0  # the pause after the first failure; doubles after each further failure
# With this limit, the leader retries within a minute after the follower's disk has space again, and
# logs at most one failure a minute.
_PAUSE_MAX_S = 60.0

_log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Sending:
    """A transfer to a follower."""

    number: int
    moved_s: float  # when the follower last made progress
    sent_s: float
    copy: Copy | None = None
    read_offset: int = 0
    written_offset: int = 0
    window_chunks: int = _WINDOW_MIN_CHUNKS
    fastest_s: float = inf  # the shortest time from reading a chunk to its acknowledgement
    # The end of each unacknowledged chunk, and when it was first read.
    in_flight: deque[tuple[int, float]] = field(default_factory=deque)

    @property
    def sent_offset(self) -> int:
        """How far chunks were ever sent. Unlike `read_offset`, a resend does not move it back."""
        return self.in_flight[-1][0] if self.in_flight else self.written_offset


class _Pause(NamedTuple):
    """The pause after a failed transfer, in which the peer is offered no snapshot."""

    length_s: float
    until_s: float


@dataclass(slots=True, eq=False)
class _Receiving:
    """A transfer from a leader."""

    leader: str
    offer: SnapshotOffer
    arrival: Arrival
    offset: int = 0  # how many bytes were received
    written_offset: int = 0
    is_whole: bool = False


class Snapshots:
    """Sends and receives snapshots: at most one to each peer, and one from a leader."""

    def __init__(
        self, owner: Owner, store: Store, host: Host, settings: CheckpointSettings
    ) -> None:
        self._owner = owner
        self._store = store
        self._host = host
        self._settings = settings

        self._number = 0
        self._sending: dict[str, _Sending] = {}
        # By peer: its last pause, removed when a transfer succeeds.
        self._pauses: dict[str, _Pause] = {}
        self._receiving: _Receiving | None = None
        self._is_installing = False

        self.sent = 0
        self.installs = 0
        self.offered_bytes = 0  # the size of the last snapshot that this node began to receive
        self.problem = ""  # why this node could not install the last snapshot that it received

    def stop(self) -> None:
        self.end_sending()
        if not self._is_installing:
            self._drop()

    def end_sending(self) -> None:
        """End all transfers to followers, because this node is no longer the leader."""
        for peer in list(self._sending):
            self._end(peer)
        self._pauses.clear()

    def on_disconnected(self, peer: str) -> None:
        """End the transfers to and from a peer."""
        self._end(peer)
        self._pauses.pop(peer, None)
        receiving = self._receiving
        if receiving is not None and receiving.leader == peer and not receiving.is_whole:
            self._drop()

    def index_for(self, peer: str) -> int | None:
        """The index of the snapshot that is being sent to a peer, or None."""
        sending = self._sending.get(peer)
        return None if sending is None or sending.copy is None else sending.copy.index

    # The leader's side

    def offer(self, peer: str) -> None:
        """Begin a transfer, unless one is in progress.

        During a pause after a failure, the transfer is postponed.
        """
        pause = self._pauses.get(peer)
        if peer in self._sending or (pause is not None and self._host.time() < pause.until_s):
            return

        # The follower tells transfers apart by the leader and this number.
        self._number += 1
        now_s = self._host.time()
        sending = _Sending(self._number, moved_s=now_s, sent_s=now_s)
        self._sending[peer] = sending
        self._store.copy(lambda copy: self._on_copied(peer, sending, copy))

    def _on_copied(self, peer: str, sending: _Sending, copy: Copy | StorageError) -> None:
        if self._sending.get(peer) is not sending:
            if not isinstance(copy, StorageError):
                copy.release()
            return
        if isinstance(copy, StorageError):
            self._fail_sending(peer, f"the checkpoint could not be copied for {peer}: {copy}")
            return

        sending.copy = copy
        sending.moved_s = self._host.time()
        sending.sent_s = sending.moved_s
        self._send_offer(peer, sending, copy)

    def _send_offer(self, peer: str, sending: _Sending, copy: Copy) -> None:
        term = self._owner.member.term
        offer = SnapshotOffer(
            term, sending.number, copy.index, copy.term, copy.size_bytes, copy.digest
        )
        self._owner.member.send(peer, offer)

    def on_chunk_written(self, peer: str, message: SnapshotChunkWritten) -> None:
        """Send the next chunks, because the follower has written those before `offset`."""
        sending = self._sending.get(peer)
        if sending is None or sending.number != message.transfer or sending.copy is None:
            return
        if message.offset > sending.sent_offset:
            return

        sending.written_offset = max(sending.written_offset, message.offset)
        sending.read_offset = max(sending.read_offset, message.offset)
        sending.moved_s = self._host.time()
        sending.sent_s = sending.moved_s
        self._resize_window(sending)
        self._send_chunks(peer, sending, sending.copy)

    def _resize_window(self, sending: _Sending) -> None:
        """Widen the window for each newly acknowledged chunk, or narrow it if that has queued."""
        while sending.in_flight and sending.in_flight[0][0] <= sending.written_offset:
            _, read_s = sending.in_flight.popleft()
            took_s = sending.moved_s - read_s
            sending.fastest_s = min(sending.fastest_s, took_s)
            if took_s > sending.fastest_s + _QUEUED_S:
                sending.window_chunks = max(sending.window_chunks - 1, _WINDOW_MIN_CHUNKS)
            elif sending.window_chunks < self._settings.chunks_in_flight:
                sending.window_chunks += 1

    def _send_chunks(self, peer: str, sending: _Sending, copy: Copy) -> None:
        window = sending.window_chunks * self._settings.chunk_bytes
        while (
            sending.read_offset < copy.size_bytes
            and sending.read_offset - sending.written_offset < window
        ):
            offset = sending.read_offset
            size = min(self._settings.chunk_bytes, copy.size_bytes - offset)
            sending.read_offset += size
            if sending.read_offset > sending.sent_offset:
                sending.in_flight.append((sending.read_offset, self._host.time()))
            copy.read(offset, size, partial(self._on_chunk_read, peer, sending, offset))

    def _on_chunk_read(
        self, peer: str, sending: _Sending, offset: int, data: bytes | StorageError
    ) -> None:
        if self._sending.get(peer) is not sending:
            return
        if isinstance(data, StorageError):
            self._fail_sending(
                peer, f"a copy of the checkpoint for {peer} could not be read: {data}"
            )
            return
        self._owner.member.send(
            peer, SnapshotChunk(self._owner.member.term, sending.number, offset, data)
        )

    def on_installed(self, peer: str, message: SnapshotInstalled) -> None:
        """End a transfer: the follower has installed the snapshot, needs none, or has failed."""
        sending = self._sending.get(peer)
        member = self._owner.member
        if (
            sending is None
            or sending.copy is None
            or sending.number != message.transfer
            or message.term != member.term
        ):
            return

        self._end(peer)
        if message.held_index < sending.copy.index:
            self._on_refused(peer, sending, sending.copy)
        else:
            self.sent += 1
            self._pauses.pop(peer, None)
            if message.held_index < member.log.base_index:
                _log.warning(
                    "%s needs another snapshot, because the log was truncated during the last one. "
                    "If that repeats, raise checkpoint.log_bytes_max, or write less for a while",
                    peer,
                )

        # Continue with the entries after those that the follower holds now.
        progress = member.replication.progress[peer]
        progress.restart()
        held_index = min(message.held_index, member.log.last_index)
        progress.next_index = max(progress.match_index, held_index) + 1
        self._owner.need_turn()

    def _on_refused(self, peer: str, sending: _Sending, copy: Copy) -> None:
        pause_s = self._pause(peer)
        if sending.written_offset < copy.size_bytes:
            _log.warning(
                "%s has no room for a snapshot of %d bytes; the next try is in %.0f s",
                peer,
                copy.size_bytes,
                pause_s,
            )
        else:
            # The leader cannot check its copies, because that needs memory for a second state.
            _log.error(
                "%s has refused a complete snapshot; its log says why. If the snapshot was "
                "damaged, the state.db of this node, %s, may be damaged: transfer leadership, so "
                "that %s gets a snapshot from another node; the next try is in %.0f s",
                peer,
                self._owner.member.node_id,
                peer,
                pause_s,
            )

    def _fail_sending(self, peer: str, problem: str) -> None:
        self._end(peer)
        _log.error("%s; the next try is in %.0f s", problem, self._pause(peer))

    def _pause(self, peer: str) -> float:
        """Begin a pause, twice as long as the last pause. Returns its length in seconds."""
        before = self._pauses.get(peer)
        length_s = _PAUSE_MIN_S if before is None else min(2 * before.length_s, _PAUSE_MAX_S)
        self._pauses[peer] = _Pause(length_s, self._host.time() + length_s)
        return length_s

    def check(self) -> None:
        """Resend unanswered messages, end transfers without progress, and retry after pauses."""
        now_s = self._host.time()
        progress = self._owner.member.replication.progress
        for peer in self._pauses:
            if progress[peer].needs_snapshot:
                self.offer(peer)

        for peer, sending in list(self._sending.items()):
            copy = sending.copy
            waited_s = now_s - sending.moved_s
            timeout_s = self._settings.transfer_timeout_ms / 1000
            if copy is None or sending.written_offset >= copy.size_bytes:
                # The leader is still copying the state, or the follower is loading it.
                timeout_s *= _LOADING_FACTOR
            if waited_s > timeout_s:
                self._end(peer)
                self._pause(peer)
                progress[peer].restart()
            elif copy is not None and now_s - sending.sent_s > _RESEND_S:
                sending.sent_s = now_s
                if sending.written_offset == 0:
                    self._send_offer(peer, sending, copy)
                sending.read_offset = sending.written_offset
                sending.window_chunks = _WINDOW_MIN_CHUNKS  # the first copies may only be late
                self._send_chunks(peer, sending, copy)

    def _end(self, peer: str) -> None:
        sending = self._sending.pop(peer, None)
        if sending is not None and sending.copy is not None:
            sending.copy.release()

    # The follower's side

    def on_offer(self, leader: str, offer: SnapshotOffer) -> None:
        """Accept a snapshot if it is ahead of this node."""
        member = self._owner.member
        if offer.term < member.term or leader != member.leader or self._is_installing:
            return
        if offer.snapshot_index <= member.committed_index:
            member.send(
                leader, SnapshotInstalled(member.term, offer.transfer, member.committed_index)
            )
            return

        # The leader repeats an offer that got no answer. Tell it how far the transfer has come.
        receiving = self._receiving
        if receiving is not None and (receiving.leader, receiving.offer) == (leader, offer):
            written_offset = receiving.written_offset
            member.send(leader, SnapshotChunkWritten(member.term, offer.transfer, written_offset))
            return
        if receiving is not None and receiving.is_whole:
            return  # another snapshot is being verified, and will be answered

        self._drop()
        self.offered_bytes = offer.size_bytes
        arrival = self._store.begin_arrival(offer.size_bytes)
        self._receiving = _Receiving(leader, offer, arrival)
        member.send(leader, SnapshotChunkWritten(member.term, offer.transfer, 0))

    def on_chunk(self, leader: str, chunk: SnapshotChunk) -> None:
        """Write a chunk if it is the next chunk of the transfer."""
        receiving = self._receiving
        if (
            receiving is None
            or receiving.leader != leader
            or receiving.offer.transfer != chunk.transfer
            or receiving.offset != chunk.offset
            or receiving.offset + len(chunk.data) > receiving.offer.size_bytes
        ):
            return

        receiving.offset += len(chunk.data)
        offset = receiving.offset
        receiving.arrival.write(
            chunk.offset, chunk.data, lambda error: self._on_chunk_stored(receiving, offset, error)
        )

    def _on_chunk_stored(
        self, receiving: _Receiving, offset: int, error: StorageError | None
    ) -> None:
        if self._receiving is not receiving:
            return
        if isinstance(error, DiskFullError | TooLargeError):
            self._refuse(receiving, f"no room for the snapshot from {receiving.leader}: {error}")
            return
        if error is not None:
            self._owner.on_failure(error)
            return

        receiving.written_offset = offset
        member = self._owner.member
        offer = receiving.offer
        # Answer after the last chunk too, so that the leader knows that this node loads the
        # snapshot.
        member.send(receiving.leader, SnapshotChunkWritten(member.term, offer.transfer, offset))
        if offset == offer.size_bytes and not receiving.is_whole:
            receiving.is_whole = True
            receiving.arrival.verify(
                offer.digest, lambda loaded: self._on_verified(receiving, loaded)
            )

    def _on_verified(
        self, receiving: _Receiving, loaded: tuple[StateMachine, int, int] | StorageError
    ) -> None:
        if self._receiving is not receiving:
            return
        member = self._owner.member
        offer = receiving.offer
        if isinstance(loaded, StorageError):
            self._refuse(receiving, f"damaged snapshot from {receiving.leader}: {loaded}")
            return

        machine, index, term = loaded
        if (index, term) != (offer.snapshot_index, offer.snapshot_term):
            self._refuse(receiving, f"{receiving.leader} sent a different snapshot than it offered")
            return
        if index <= member.committed_index:
            # This node has caught up without the snapshot, so there is no problem to report.
            self._refuse(receiving, "")
            return

        # From here on, the snapshot is being installed, and nothing else may be applied or written.
        self._is_installing = True
        self._owner.pause_for_install()
        receiving.arrival.install(lambda error: self._install(receiving, machine, error))

    def _install(
        self, receiving: _Receiving, machine: StateMachine, error: StorageError | None
    ) -> None:
        self._is_installing = False
        self._receiving = None
        if error is not None:
            self._owner.on_failure(error)
            return

        offer = receiving.offer
        member = self._owner.member
        try:
            self._owner.install(machine, offer.snapshot_index, offer.snapshot_term)
        except Exception as raised:  # noqa: BLE001 - the snapshot contradicts a committed entry
            self._owner.on_failure(raised)
            return

        self.installs += 1
        self.offered_bytes = 0
        self.problem = ""
        _log.info(
            "%s has installed a snapshot from %s: %d bytes, up to entry %d",
            member.node_id,
            receiving.leader,
            offer.size_bytes,
            offer.snapshot_index,
        )
        answer = SnapshotInstalled(member.term, offer.transfer, offer.snapshot_index)
        member.send(receiving.leader, answer)

    def _refuse(self, receiving: _Receiving, problem: str) -> None:
        """End a transfer without installing it. The leader tries again after a pause."""
        member = self._owner.member
        self.problem = problem
        if problem:
            _log.error("%s cannot install a snapshot: %s", member.node_id, problem)
        self._drop()
        answer = SnapshotInstalled(member.term, receiving.offer.transfer, member.committed_index)
        member.send(receiving.leader, answer)

    def _drop(self) -> None:
        if self._receiving is not None:
            self._receiving.arrival.discard()
            self._receiving = None
