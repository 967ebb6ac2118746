"""Leadership transfer, when an operator requests it, or the leader stops or is removed."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from ritornello_cluster.consensus.host import Host
from ritornello_cluster.consensus.member import Member
from ritornello_cluster.consensus.messages import TransferLeadership, TransferLeadershipRefused

Then = Callable[[bool], object]

_POLL_S = 0.02
_TIMEOUT_MAX_S = 60.0  # limit for the timeout that another node requests


@dataclass(eq=False)
class LeadershipTransfer:
    """Transfers leadership from this node, or asks the leader for a transfer."""

    member: Member
    host: Host
    stall_s: float  # if the next leader makes no progress for this long, the transfer is cancelled
    window_bytes: int
    # Called when this node accepts batches again, after a cancelled transfer.
    on_cancel: Callable[[], object]

    def __post_init__(self) -> None:
        self.is_admitting = True  # False while the leader accepts no batches
        self._is_stopped = False
        self._is_handing_over = False
        # The next leader's match index, and when it last changed.
        self._index = 0
        self._moved_s = 0.0
        self._number = 0  # number of the last transfer that this node has begun or requested
        self._awaited: set[int] = set()  # numbers of transfers that can still succeed

    def stop(self) -> None:
        self._is_stopped = True

    def transfer(self, timeout_s: float, then: Then, to: str = "") -> None:
        """Transfer leadership to `to`, or if that is empty, to the voter with the most entries.

        The follower first catches up. While the last entries are sent, the leader accepts no new
        batches (Ongaro's thesis, 3.10). `then` gets True once this node knows the new leader, or
        False if the transfer fails. A node that is not the leader passes the request on to the
        leader.
        """
        if not self.member.is_leader:
            self._ask(timeout_s, then, to)
            return

        progress = self.member.replication.progress
        if self._is_handing_over or all(
            progress[follower].needs_snapshot for follower in self._followers(to)
        ):
            then(False)  # noqa: FBT003 - already in progress, or no follower can take over
            return

        self._is_handing_over = True
        self._index = 0
        self._moved_s = self.host.time()
        self._hand_over(self._moved_s + timeout_s, self.member.term, then, to)

    def on_request(self, peer: str, message: TransferLeadership) -> None:
        """Transfer leadership at the request of another node."""
        member = self.member

        def report(is_done: bool) -> None:  # noqa: FBT001 - a result
            if not is_done:
                member.send(peer, TransferLeadershipRefused(member.term, message.number))

        if not member.is_leader or message.term != member.term:
            report(False)  # noqa: FBT003 - a result
            return
        self.transfer(min(message.timeout_ms / 1000, _TIMEOUT_MAX_S), report, message.to)

    def on_refused(self, message: TransferLeadershipRefused) -> None:
        self._awaited.discard(message.number)

    def _followers(self, to: str) -> Iterator[str]:
        """The voters that can take over. Each is connected, and has the listed disk."""
        member = self.member
        progress = member.replication.progress
        return (
            voter
            for voter in member.others
            if to in {"", voter} and progress[voter].is_connected and member.has_vote(voter)
        )

    def _ask(self, timeout_s: float, then: Then, to: str) -> None:
        """Ask the leader for a transfer, and wait for the next leader."""
        member = self.member
        leader = member.leader
        if leader is None or leader == to:
            then(leader is not None)
            return

        number = self._begin()
        if not member.send(
            leader, TransferLeadership(member.term, number, to, round(timeout_s * 1000))
        ):
            self._awaited.discard(number)
        deadline_s = self.host.time() + timeout_s
        self._await_leader((leader, member.term), number, deadline_s, then, to)

    def _begin(self) -> int:
        self._number += 1
        self._awaited.add(self._number)
        return self._number

    def _await_leader(
        self, before: tuple[str, int], number: int, deadline_s: float, then: Then, to: str
    ) -> None:
        """Wait until there is a leader in a later term."""
        old_leader, term = before
        leader = self.member.leader
        is_known = leader is not None and self.member.term > term
        may_succeed = number in self._awaited and not self._is_stopped
        if may_succeed and not is_known and self.host.time() < deadline_s:
            self.host.call_later(_POLL_S, self._await_leader, before, number, deadline_s, then, to)
            return

        self._awaited.discard(number)
        then(is_known and leader != old_leader and to in {"", leader})

    def _hand_over(self, deadline_s: float, term: int, then: Then, to: str) -> None:
        """Let the follower with the most entries take over. Repeats until the transfer ends."""
        member = self.member
        now_s = self.host.time()
        if self._is_stopped or not member.is_leader or member.term != term:
            self._is_handing_over = False
            before = (member.node_id, term)
            deadline_s = min(deadline_s, now_s + self.stall_s)
            self._await_leader(before, self._begin(), deadline_s, then, to)
            return

        # A follower may make no progress because its disk hangs. Such a follower must not block the
        # cluster.
        if now_s >= min(deadline_s, self._moved_s + self.stall_s):
            self._is_handing_over = False
            self.is_admitting = True
            self.on_cancel()
            then(False)  # noqa: FBT003
            return

        progress = member.replication.progress
        candidates = [
            (progress[follower].match_index, follower) for follower in self._followers(to)
        ]
        if candidates:
            match_index, peer = max(candidates)
            if self.is_admitting or match_index > self._index:
                self._index = match_index
                self._moved_s = now_s
            # Accept no more batches once the follower has almost caught up, so that it can reach
            # the end of the log.
            if self._is_near(match_index):
                self.is_admitting = False
            member.hand_over(peer)
        self.host.call_later(_POLL_S, self._hand_over, deadline_s, term, then, to)

    def _is_near(self, match_index: int) -> bool:
        """Whether the committed entries that a follower lacks fit in its window.

        This is true for at least one follower under any load, because a majority has all committed
        entries.
        """
        log = self.member.log
        if match_index >= log.commit_index:
            return True
        if match_index < log.base_index:
            return False
        lacking_bytes = log.size_bytes_after(match_index) - log.size_bytes_after(log.commit_index)
        return lacking_bytes <= self.window_bytes
