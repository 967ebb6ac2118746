"""One member of the consensus group: handles messages, disk writes and timers.

A `Member` has no sockets, files or threads. It acts on three kinds of events: a message
(`receive`), a write that became durable, and a timer. After each event, the observer takes a
*turn*: it calls `advance`, then proposes new entries, then calls `flush`. Promises (acks, votes,
results) are sent only when the disk has the records that they depend on.

An entry is committed when any majority of the voters has it on disk, with or without the leader
(Ongaro's thesis, 10.2.1). Each node applies it then, even if its own disk lags.

`_follow` works around the library's handling of `append_entries`: the library only gets entries
that the log does not have yet, and no commit index beyond the entries that match the leader's.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from ritornello_cluster.consensus.elections import Elections
from ritornello_cluster.consensus.engine import Engine, Role, check_command
from ritornello_cluster.consensus.guards import ALL_GUARDS, Guards
from ritornello_cluster.consensus.host import Host, Network, Timer, Write
from ritornello_cluster.consensus.log import Log
from ritornello_cluster.consensus.messages import (
    AppendEntries,
    AppendEntriesAccepted,
    AppendEntriesRejected,
    MalformedMessageError,
    Message,
    PreVoteGranted,
    RequestPreVote,
    RequestVote,
    Term,
    TimeoutNow,
    VoteGranted,
    decode,
    encode,
)
from ritornello_cluster.consensus.replication import Replication
from ritornello_cluster.storage.errors import StorageError
from ritornello_state.limits import MIB, MINUTE_MS, bounded
from ritornello_state.members import Members

_log = logging.getLogger(__name__)


class DivergedError(Exception):
    """A committed entry of this node differs from the leader's, so the node must stop."""


@dataclass(frozen=True, slots=True)
class ConsensusSettings:
    """Times and sizes of consensus."""

    heartbeat_ms: int = bounded(100, 10, MINUTE_MS, "How often a leader sends heartbeats.")
    # The default is longer than any pause of a busy node. For example, a growing large dict can
    # pause a node for 0.3 s.
    election_timeout_min_ms: int = bounded(
        500,
        50,
        10 * MINUTE_MS,
        "The minimum time that a follower waits for an unresponsive leader before it starts an "
        "election. It should exceed process pauses and network latency.",
    )
    election_timeout_max_ms: int = bounded(
        1000,
        50,
        10 * MINUTE_MS,
        "The maximum time that a follower waits for its leader. Each timeout is randomised between "
        "the minimum and the maximum, so that elections rarely start at the same moment.",
    )
    quorum_timeout_ms: int = bounded(
        1000,
        50,
        10 * MINUTE_MS,
        "How long a leader can be out of contact with a quorum before it steps down.",
    )
    disk_timeout_ms: int = bounded(
        3000,
        100,
        10 * MINUTE_MS,
        "How long a disk may hang before its node refuses requests. A leader then transfers "
        "leadership, and also if its disk is this far behind the others. It should be well above "
        "the write latency of a busy disk.",
    )
    message_bytes: int = MIB  # limit for the entries in one message; one entry may be larger
    window_bytes: int = 16 * MIB  # limit for the entries in flight to one follower


class Observer(Protocol):
    """Callbacks of a `Member`. None may raise."""

    def turn(self) -> None:
        """Take a turn now."""

    def need_turn(self) -> None:
        """Take a turn soon."""

    def on_leader(self) -> None:
        """The role, the term or the leader has changed."""

    def on_behind(self, peer: str) -> None:
        """A follower needs a snapshot: its next entry is no longer in the log."""

    def on_message(self, peer: str, message: Message) -> None:
        """A message that is not about consensus."""

    def on_failure(self, error: Exception) -> None:
        """This member has stopped because of an error."""


class Member:
    """Keeps one node's log consistent with the logs of the other members."""

    def __init__(
        self,
        node_id: str,
        others: Sequence[str],
        log: Log,
        *,
        host: Host,
        random: Random,
        network: Network,
        write: Write,
        observer: Observer,
        settings: ConsensusSettings,
        guards: Guards = ALL_GUARDS,
        disk: int = 0,
        is_new: bool = False,
    ) -> None:
        """Without a list of members in the log, this node and `others` are the voters.

        `is_new` says that this disk has never belonged to a member. Such a disk has no vote until a
        list of members names it.
        """
        self.node_id = node_id
        self.disk = disk
        self._configured_voters = () if is_new else tuple(sorted({node_id, *others}))
        self.log = log
        self._host = host
        self._network = network
        self._write = write
        self._observer = observer
        self._guards = guards

        self._is_new = is_new
        self._disks: dict[str, int] = {}  # disk ids of all peers that ever connected
        self._new_disk_peers: set[str] = set()  # peers whose disk has no vote until a list names it
        self.on_members: Callable[[], object] = lambda: None
        # All current voters, which may include this node, and the voters other than this node.
        self.voters, self.others = self._find_voters()

        self._heartbeat_s = settings.heartbeat_ms / 1000
        quorum_timeout_s = settings.quorum_timeout_ms / 1000
        # For this long, a leader may have lost its majority without noticing, see `heard_s`.
        self._doubt_s = min(quorum_timeout_s, settings.election_timeout_max_ms / 1000)
        # If there was no tick for longer than this, the node was suspended.
        self._sleep_s = quorum_timeout_s / 2

        self.engine = Engine(
            node_id,
            self.others,
            log,
            quorum_timeout_s=quorum_timeout_s if guards.check_quorum else 1e9,
            send_vote_request=self._send_vote_request,
            send_vote=self._send_vote,
        )
        self.elections = Elections(
            node_id,
            lambda: self.voters,
            self.engine,
            log,
            host,
            random,
            timeout_s=(
                settings.election_timeout_min_ms / 1000,
                settings.election_timeout_max_ms / 1000,
            ),
            guards=guards,
            send=self.send,
            forget_leader=self._forget_leader,
            after_election=observer.turn,
            may_vote=lambda: not self.disk_hangs,
        )
        self.replication = Replication(
            log,
            self.others,
            host,
            network,
            message_bytes=settings.message_bytes,
            window_bytes=settings.window_bytes,
            on_behind=observer.on_behind,
        )

        # Entries up to here may be applied. This node's own disk may still lack them.
        self.committed_index = min(log.commit_index, log.durable_index)
        # A majority of the voters has the log on disk up to here, as counted by this leader or
        # reported to this follower. It matters only while it is above `log.durable_index`.
        self._majority_index = 0
        # The leader's commit index, which may be far ahead of this node.
        self.leader_commit_index = 0

        self._disk_timeout_s = settings.disk_timeout_ms / 1000
        self._disk_answered_s = 0.0  # when the disk last responded, or was idle and got a write
        self._writes_begun_s: deque[float] = deque()  # when each unanswered write began
        self._last_write_s = 0.0  # the latency of the last answered write
        # On a leader: a committed index that its disk has to reach, and since when.
        self._disk_goal_index = 0
        self._disk_goal_s = 0.0
        self._stopped = False

        self._needs_tick = True  # on a leader: whether the next turn must tick
        self._ticked_s = host.time()
        self._heartbeat_armed_s = 0.0  # when the heartbeat timer was set
        self._is_excused = False  # whether the quorum check has forgiven the latest suspend
        self._reported = self.engine.standing  # the role, term and leader that the observer knows
        self._heartbeat_timer: Timer | None = None

        # Messages that wait for the disk, as (mark, term, peer, message). A mark is the number of
        # records that must be durable first, see the module `log`.
        self._outbox: deque[tuple[int, int, str, Message]] = deque()
        # (leader, term, index): up to this index, this follower's log matches the leader's.
        self._verified: tuple[str, int, int] | None = None
        self._acked_index = 0
        self._acked_s = float("-inf")

        self._credited: dict[str, int] = {}  # by follower: match index, as last given to the engine
        self._incarnations: dict[str, int] = {}

        self._handlers: dict[type[Message], Callable[..., None]] = {
            AppendEntries: self._follow,
            AppendEntriesAccepted: self._on_appended,
            AppendEntriesRejected: self._on_conflict,
            RequestVote: self._on_vote_request,
            VoteGranted: self._on_vote,
            RequestPreVote: self._on_pre_vote_request,
            PreVoteGranted: self._on_pre_vote,
            TimeoutNow: self._on_timeout_now,
            Term: self._on_term,
        }
        log.on_members = self._on_members_changed

    # State

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader."""
        return self.engine.role is Role.LEADER and not self._stopped

    @property
    def term(self) -> int:
        return self.log.term

    @property
    def leader(self) -> str | None:
        """The leader of the current term, if known. It can be this node."""
        return self.engine.leader

    @property
    def heard_s(self) -> float:
        """When this node last had a leader.

        For the leader itself, this is always a fixed time ago: a leader may already have lost its
        majority without noticing.
        """
        return self._host.time() - self._doubt_s if self.is_leader else self.elections.heard_s

    @property
    def disk_hangs(self) -> bool:
        """Whether the disk has not responded for `disk_timeout_ms` while a write waits."""
        waited_s = self._host.time() - self._disk_answered_s
        return bool(self.log.writes) and waited_s >= self._disk_timeout_s

    # Members

    def has_vote(self, peer: str) -> bool:
        """Whether this peer's votes and acknowledgements count.

        The peer must be a voter with the listed disk. Another disk lacks the votes and entries that
        were stored on the listed disk.
        """
        members = self.log.members
        if members is None:
            return peer in self.voters and peer not in self._new_disk_peers
        entry = members.get(peer)
        if entry is None or not entry.is_voter:
            return False
        return entry.disk == self._disks.get(peer) or not self._guards.disks_are_known

    @property
    def standbys(self) -> tuple[str, ...]:
        members = self.log.members
        listed = () if members is None else members.listed
        return tuple(entry.node_id for entry in listed if entry.is_standby)

    def _find_voters(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return all voters, and the voters other than this node."""
        members = self.log.members
        if members is None:
            voters = self._configured_voters
        else:
            # This node has a vote only with the disk that the list names.
            own_entry = members.get(self.node_id)
            has_listed_disk = own_entry is not None and own_entry.disk == self.disk
            has_vote = has_listed_disk or not self._guards.disks_are_known
            voters = tuple(
                [voter for voter in members.voters() if has_vote or voter != self.node_id]
            )
        return voters, tuple([voter for voter in voters if voter != self.node_id])

    def _on_members_changed(self) -> None:
        self.voters, self.others = self._find_voters()
        for peer in self.others:
            self.replication.progress_of(peer)
        self._forget_removed()
        self.engine.set_voters(self.others)
        self._majority_index = 0  # it was a majority of other voters
        self._needs_tick = True
        self.on_members()

    def _forget_removed(self) -> None:
        members = self.log.members
        if members is not None:
            self.replication.forget(keep={entry.node_id for entry in members.listed})

    def may_vote_for(self, candidate: str) -> bool:
        """Whether this node may vote for the candidate.

        Without a list of members, a new disk votes only for other new disks.
        """
        return not self._is_new or self.log.members is not None or candidate in self._new_disk_peers

    @property
    def reaches_majority(self) -> bool:
        """Whether enough voters are connected to commit entries."""
        progress = self.replication.progress
        connected = sum(progress[peer].is_connected for peer in self.others)
        return 2 * (1 + connected) > 1 + len(self.others)

    # Events

    def start(self) -> None:
        self.elections.start()

    def stop(self) -> None:
        self._stopped = True
        self.elections.stop()
        self.replication.end()
        if self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()

    def on_connected(
        self, peer: str, incarnation: int, disk: int = 0, *, has_new_disk: bool = False
    ) -> None:
        """Start to exchange messages with a peer that has this incarnation and disk."""
        self._disks[peer] = disk
        if has_new_disk:
            self._new_disk_peers.add(peer)
        else:
            self._new_disk_peers.discard(peer)

        has_restarted = self._incarnations.get(peer, 0) != incarnation
        self._incarnations[peer] = incarnation
        # After a restart, the peer may have another disk, so its log is unknown.
        self.replication.on_connected(peer, is_new=has_restarted)

    def on_disconnected(self, peer: str) -> None:
        self.replication.on_disconnected(peer)
        self._forget_removed()

    def on_ended(self, peer: str) -> None:
        """Start an election soon if this peer leads, because its process has probably ended."""
        if peer == self.leader and not self._stopped:
            self.elections.leader_ended()

    def receive(self, peer: str, payload: bytes | memoryview) -> None:
        """Handle a message. Raises `MalformedMessageError` before any change."""
        if self._stopped:
            return

        # The library would unpickle some types of entries, so these must never reach it.
        message = decode(payload)
        if isinstance(message, AppendEntries):
            for _, command in message.entries:
                if not check_command(command):
                    raise MalformedMessageError("an entry has a type that no leader proposes")

        handler = self._handlers.get(type(message))
        try:
            if handler is None:
                self._observer.on_message(peer, message)
                return
            handler(peer, message)
            if self.engine.standing != self._reported:
                self._report_leader()
        except MalformedMessageError:
            raise
        except Exception as error:  # noqa: BLE001 - the state is uncertain after it, so stop
            self._fail(error)

        if not self._is_idle_leader:
            self._observer.need_turn()

    @property
    def _is_idle_leader(self) -> bool:
        """Whether this node leads, and a turn now would have nothing to do."""
        is_busy = self._needs_tick or self._outbox or self.log.records
        return self.engine.role is Role.LEADER and not is_busy and not self.replication.has_unsent

    def propose(self, command: bytes, follower: str | None = None) -> bool:
        """Append an entry. The next turn sends it. Returns False if this node is not the leader.

        `follower` is the node whose callers wait for the result, unless it is this node.
        """
        if self.engine.role is not Role.LEADER:
            return False

        index = self.log.last_index + 1
        self.log.add(command, index, self.log.term)
        if follower is not None:
            self.replication.on_forwarded(follower, index)
        self._observer.need_turn()
        return True

    def bootstrap(self, command: bytes) -> None:
        """Bootstrap a cluster: append its first list of members, and start an election."""
        self.log.add(command, self.log.last_index + 1, self.term)
        self.elections.start_election()

    def rebase(self, index: int, term: int, members: Members | None = None) -> None:
        """Replace the log up to `index` by the checkpoint on disk.

        If `index` is beyond the commit index, the checkpoint is a leader's snapshot.
        """
        log = self.log
        if index <= log.base_index:
            return
        if index <= self.log.commit_index and log.term_at(index) != term:
            raise DivergedError(
                f"entry {index} is committed in term {log.term_at(index)}, "
                f"but the checkpoint has it in term {term}"
            )

        log.rebase(index, term, members)
        self.committed_index = max(self.committed_index, index)
        leader = self.engine.leader
        if leader is not None and leader != self.node_id:
            # Tell the engine the new commit index, in the form of a heartbeat from the leader.
            self.engine.append(
                leader, self.log.term, (log.last_index, log.last_term), (), self.committed_index
            )
        self._observer.need_turn()

    def hand_over(self, peer: str) -> bool:
        """Let a follower start an election now.

        Returns False if the follower lacks entries or is not connected.
        """
        progress = self.replication.progress[peer]
        if not self.is_leader or not progress.is_connected:
            return False
        if progress.match_index != self.log.last_index:
            return False
        return self.send(peer, TimeoutNow(self.term))

    def send(self, peer: str, message: Message) -> bool:
        """Send at once. Only for messages that need not wait for the disk."""
        return self._network.send(peer, encode(message))

    # The turn

    def advance(self) -> None:
        """Advance `committed_index`, check the quorum, and report a new leader."""
        if self._needs_tick and self.engine.role is Role.LEADER:
            # After a suspend, the followers' answers may still be unread, and the tick would make
            # this leader step down. So pretend that all followers have answered, but never twice in
            # a row.
            if self.others and self._has_slept and not self._is_excused:
                self._is_excused = True
                for peer in self.others:
                    self._credit(peer)
            self._ticked_s = self._host.time()
            self._needs_tick = False
            self.engine.tick()

        if self.engine.standing != self._reported:
            self._report_leader()

        # The engine of a single voter commits entries that are on no disk yet. That index remains
        # when the node gets other voters, or steps down.
        index = self.log.commit_index
        if self._guards.own_copy_waits_for_disk:
            index = min(index, max(self.log.durable_index, self._majority_index))
        self.committed_index = max(self.committed_index, index)

    def flush(self) -> None:
        """Send new entries to the followers, and then write them to the disk.

        So the leader's fsync and the messages to the followers overlap. Promises whose records are
        on disk are sent too.
        """
        if self.replication.progress:
            # Not `log.commit_index`: a single voter counts its own copy before its disk has it.
            self.replication.pump(self.committed_index)

        if self.log.records:
            now_s = self._host.time()
            if not self.log.writes:
                self._disk_answered_s = now_s
            self._writes_begun_s.append(now_s)
            self._write(self.log.take_records(), self._on_written)

        # Send the votes and vote requests whose records are on disk, unless their term is over.
        durable_mark = self.log.durable_mark
        if not self._guards.promises_wait_for_disk:
            durable_mark = self.log.mark
        while self._outbox and self._outbox[0][0] <= durable_mark:
            _, term, peer, message = self._outbox.popleft()
            if term == self.log.term:
                self.send(peer, message)
                self.elections.on_vote_sent()

        if self._verified is not None:
            self._acknowledge(self._verified, is_due=False)

    @property
    def _has_slept(self) -> bool:
        """Whether this leader was suspended. If so, followers' messages may still be unread."""
        return self._host.time() - self._ticked_s > self._sleep_s

    def _report_leader(self) -> None:
        """After a new role, term or leader, start or end replication, and tell the observer."""
        before, self._reported = self._reported, self.engine.standing
        role_before, term_before, _ = before
        was_leading = role_before == Role.LEADER and term_before == self.log.term
        if self.engine.role is Role.LEADER and not was_leading:
            self._credited.clear()
            self._majority_index = 0
            self._disk_goal_index = 0
            self.replication.lead(self.log.term, self.committed_index)
            self._ticked_s = self._host.time()
            if self._heartbeat_timer is None:
                self._arm_heartbeat()
        elif self.engine.role is not Role.LEADER:
            self.replication.end()
        self._observer.on_leader()

    def _arm_heartbeat(self) -> None:
        self._heartbeat_armed_s = self._host.time()
        self._heartbeat_timer = self._host.call_later(self._heartbeat_s, self._on_heartbeat_due)

    def _on_heartbeat_due(self) -> None:
        self._heartbeat_timer = None
        if self._stopped:
            return

        self._needs_tick = True
        if self._host.time() - self._heartbeat_armed_s <= self._sleep_s:
            self._is_excused = False  # This timer was on time, so forgive the next suspend.

        if self.is_leader and self.others and not self._has_slept:
            self._check_own_disk()
        self._observer.turn()  # the turn's tick also checks the quorum

        if not self.is_leader:
            return
        try:
            self.replication.heartbeat(self.committed_index, self._heartbeat_s / 2)
        except Exception as error:  # noqa: BLE001 - see `receive`
            self._fail(error)
            return
        self._arm_heartbeat()

    # The disk

    def _check_own_disk(self) -> None:
        """Stop leading if this disk hangs, or is `disk_timeout_ms` behind the commits.

        Such a leader cannot write checkpoints, so its log would fill up. The lag is relative to a
        majority of other disks. So if all disks are equally slow, the leader stays.
        """
        now_s = self._host.time()
        if self.log.durable_index >= self._disk_goal_index:
            self._disk_goal_index = self.committed_index
            self._disk_goal_s = now_s

        if self.disk_hangs:
            self._step_down("its disk does not respond")
        elif now_s - self._disk_goal_s >= self._disk_timeout_s:
            self._step_down("its disk does not keep up with the others")

    def _step_down(self, reason: str) -> None:
        """Resign, and let the follower with the most entries on disk start an election now."""
        _log.warning("%s steps down as leader: %s", self.node_id, reason)
        candidates = [
            (progress.match_index, progress.next_index, peer)
            for peer, progress in self.replication.progress.items()
            if progress.is_connected and self.has_vote(peer)
        ]
        if candidates:
            # The entries in flight arrive before this message. If the follower loses anyway, an
            # ordinary election follows.
            self.send(max(candidates)[2], TimeoutNow(self.term))
        self.engine.resign()

    def _on_written(self, error: StorageError | None) -> None:
        if self._stopped:
            return
        if error is not None:
            self._fail(error)
            return

        now_s = self._host.time()
        self._last_write_s = now_s - self._writes_begun_s.popleft()
        self._disk_answered_s = now_s
        self.log.written()

        # This disk may complete a majority, so count the acknowledgements again.
        if self.engine.role is Role.LEADER:
            if not self.others:
                self._needs_tick = True  # the only voter: its own copy is the majority
            self._credit_again()

        if self._needs_tick or not self._is_idle_leader:
            self._observer.turn()

    def _acknowledge(self, verified: tuple[str, int, int], *, is_due: bool) -> None:
        """Acknowledge the entries on this disk, if there are new ones or `is_due` is set."""
        leader, term, index = verified
        if term != self.log.term:
            self._verified = None
            return

        if self._guards.promises_wait_for_disk:
            # Promise nothing until the term is on disk, but answer: a leader sends no more entries
            # before its first answer, and this node's clients wait for them.
            has_term = self.log.durable_mark >= self.log.term_mark
            index = min(index, self.log.durable_index) if has_term else 0

        if index > self._acked_index or is_due:
            self._acked_index = index
            self._acked_s = self._host.time()
            self.send(leader, AppendEntriesAccepted(term, index))

    def _send_vote_request(self, peer: str, term: int, last_index: int, last_term: int) -> None:
        self._outbox.append((self.log.mark, term, peer, RequestVote(term, last_index, last_term)))

    def _send_vote(self, peer: str, term: int) -> None:
        self._outbox.append((self.log.mark, term, peer, VoteGranted(term)))
        self.elections.on_voted()

    def _forget_leader(self) -> None:
        """Forget the leader, because it has sent nothing for an election timeout."""
        if self.engine.leader is not None:
            self.engine.resign()
            self._observer.need_turn()

    def _fail(self, error: Exception) -> None:
        self.stop()
        self._observer.on_failure(error)

    # Messages to a follower

    def _is_old(self, peer: str, term: int) -> bool:
        """Whether a message has an old term. If so, tells the sender the current term."""
        if term >= self.log.term:
            return False
        if self._guards.old_terms_are_answered:
            self.send(peer, Term(self.log.term))
        return True

    def _follow(self, leader: str, message: AppendEntries) -> None:
        """Append the leader's entries if the two logs match before them, or report a conflict."""
        engine = self.engine
        log = self.log
        if self._is_old(leader, message.term):
            return
        if message.term == log.term and engine.role is Role.LEADER:
            return  # a term has only one leader, which is this node

        engine.observe_term(message.term)
        self.elections.heard_from_leader()
        self.leader_commit_index = message.commit_index

        previous_index = message.previous_index
        previous_term = message.previous_term
        entries = message.entries
        verified_index = previous_index + len(entries)
        if previous_index < log.base_index:
            # Entries below the base can no longer be compared.
            below = log.base_index - previous_index
            self._check_base(leader, entries, below)
            entries = entries[below:]
            previous_index = log.base_index
            previous_term = log.base_term
        if log.term_at(previous_index) != previous_term:
            self._report_conflict(leader, message.term, previous_index, previous_term)
            return

        # Skip the entries that the log has already. The library would truncate the log there, and
        # lose acknowledged entries.
        known_count = 0
        if self._guards.matching_entries_stay:
            while known_count < len(entries) and (
                log.term_at(previous_index + 1 + known_count) == entries[known_count][0]
            ):
                known_count += 1

        # Entries after `verified_index` may differ from the leader's, so do not commit them.
        commit_index = message.commit_index
        if self._guards.commit_stays_within_verified:
            commit_index = min(commit_index, verified_index)

        if known_count == len(entries) and self._guards.matching_entries_stay:
            previous = (log.last_index, log.last_term)
            engine.append(leader, message.term, previous, (), commit_index)
        else:
            first_index = previous_index + 1 + known_count
            if first_index <= self._floor and self._guards.matching_entries_stay:
                raise DivergedError(
                    f"{leader} has a different entry {first_index}, which is committed"
                )
            previous = (first_index - 1, log.term_at(first_index - 1) or 0)
            new_entries = [
                (command, index, term)
                for index, (term, command) in enumerate(entries[known_count:], first_index)
            ]
            engine.append(leader, message.term, previous, new_entries, commit_index)
        self._majority_index = max(self._majority_index, commit_index)

        # What was verified and acknowledged holds only for one leader and one term.
        if self._verified is None or self._verified[:2] != (leader, message.term):
            self._acked_index = 0
            self._acked_s = float("-inf")
        else:
            verified_index = max(verified_index, self._verified[2])
        self._verified = (leader, message.term, verified_index)

        # Answer the leader regularly, even if the disk is slow. If the message has entries, wait
        # longer, because their acknowledgement usually follows soon.
        patience_s = self._heartbeat_s * (2 if entries else 0.5)
        if self._host.time() - self._acked_s >= patience_s:
            self._acknowledge(self._verified, is_due=True)

    def _check_base(self, leader: str, entries: tuple[tuple[int, bytes], ...], below: int) -> None:
        """Raise `DivergedError` if the leader has the log's base in another term.

        The first `below` entries are at or below the base.
        """
        log = self.log
        if below <= len(entries) and entries[below - 1][0] != log.base_term:
            raise DivergedError(
                f"entry {log.base_index} is in a checkpoint in term {log.base_term}, "
                f"but {leader} has it in term {entries[below - 1][0]}"
            )

    def _report_conflict(
        self, leader: str, term: int, previous_index: int, previous_term: int
    ) -> None:
        """Tell the leader that this log lacks its entry at `previous_index`."""
        log = self.log
        if previous_index <= self._floor:
            raise DivergedError(
                f"entry {previous_index} is committed in term {log.term_at(previous_index)}, "
                f"but {leader} has it in term {previous_term}"
            )

        # Append nothing, but let the engine follow this leader.
        self.engine.append(leader, term, (log.last_index, log.last_term), (), 0)
        self.send(leader, AppendEntriesRejected(term, previous_index, self._floor + 1))

    @property
    def _floor(self) -> int:
        """The last committed index. Entries up to here never change."""
        return max(self.log.commit_index, self.log.base_index)

    def _on_timeout_now(self, leader: str, message: TimeoutNow) -> None:
        if message.term == self.log.term and leader == self.engine.leader:
            self.elections.start_election()

    # Messages to a leader

    def _on_appended(self, follower: str, message: AppendEntriesAccepted) -> None:
        if message.term > self.log.term:
            self.engine.observe_term(message.term)
            return
        if self.engine.role is not Role.LEADER or (
            message.term != self.log.term and self._guards.acks_name_their_term
        ):
            return  # The acknowledgement is for an older term, or this node no longer leads.
        if message.match_index > self.log.last_index:
            return  # No follower can have entries that its leader lacks.

        own_write_s = self._last_write_s
        if self._writes_begun_s:  # this write may already take longer than the last one
            own_write_s = max(own_write_s, self._host.time() - self._writes_begun_s[0])
        self.replication.on_acknowledged(follower, message.match_index, self.others, own_write_s)
        self._credit(follower)
        if message.match_index > self.log.durable_index:
            self._count_followers()

    def _count_followers(self) -> None:
        """Commit what the followers have on disk as a majority, without this leader's copy."""
        indexes = [
            progress.match_index
            for peer, progress in self.replication.progress.items()
            if self.has_vote(peer) or not self._guards.only_voters_count
        ]
        majority = len(self.voters) // 2 + 1
        if len(indexes) < majority:
            return

        indexes.sort()
        if indexes[-majority] > max(self._majority_index, self.log.durable_index):
            self._majority_index = indexes[-majority]
            self._needs_tick = True
            self._credit_again()

    def _credit_again(self) -> None:
        """Credit the followers whose acknowledgements have not counted in full yet."""
        for peer in self.others:
            if self.replication.progress[peer].match_index > self._credited.get(peer, 0):
                self._credit(peer)

    def _credit(self, follower: str) -> None:
        """Tell the engine that a follower has answered, and how far its copy counts.

        The engine always adds the leader's copy. That is right for the entries on this disk, and
        changes nothing for those that a majority has without it. So only these entries count.
        """
        if not self.has_vote(follower):
            return

        match_index = self.replication.progress[follower].match_index
        if self._guards.own_copy_waits_for_disk:
            match_index = min(match_index, max(self.log.durable_index, self._majority_index))
        self._credited[follower] = match_index
        self.engine.credit(follower, match_index)
        if match_index > self.log.commit_index:
            self._needs_tick = True

    def _on_conflict(self, follower: str, message: AppendEntriesRejected) -> None:
        if message.term > self.log.term:
            self.engine.observe_term(message.term)
        elif message.term == self.log.term and self.engine.role is Role.LEADER:
            self._credit(follower)  # tells the engine that the follower has answered
            self.replication.on_conflict(follower, message.previous_index, message.next_index)

    # Messages to any role

    def _on_vote_request(self, candidate: str, message: RequestVote) -> None:
        if self._is_old(candidate, message.term):
            return
        if not self.may_vote_for(candidate):
            self.engine.observe_term(message.term)
            return
        self.engine.receive_vote_request(
            candidate, message.term, message.last_index, message.last_term
        )

    def _on_pre_vote_request(self, candidate: str, message: RequestPreVote) -> None:
        if self.may_vote_for(candidate):
            self.elections.answer_pre_vote(candidate, message)

    def _on_pre_vote(self, peer: str, message: PreVoteGranted) -> None:
        if self.has_vote(peer):
            self.elections.count_pre_vote(peer, message)

    def _on_vote(self, voter: str, message: VoteGranted) -> None:
        if not self.has_vote(voter):
            return
        if message.term == self.log.term and self.elections.is_first_vote(voter, message.term):
            self.engine.receive_vote(voter, message.term)

    def _on_term(self, _peer: str, message: Term) -> None:
        self.engine.observe_term(message.term)
