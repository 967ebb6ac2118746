"""Decides when to start an election: the election timeout, and pre-votes.

PySyncObj runs the election itself. A node that hears from no leader first asks whether a majority
would vote for it (pre-vote, Ongaro's thesis, 9.6). So a node that was cut off does not disturb the
cluster when it returns. Nodes that still hear from a leader refuse the pre-vote.
"""

from collections.abc import Callable, Collection
from random import Random

from ritornello_cluster.consensus.engine import Engine, Role
from ritornello_cluster.consensus.guards import Guards
from ritornello_cluster.consensus.host import Host, Timer
from ritornello_cluster.consensus.log import Log
from ritornello_cluster.consensus.messages import Message, PreVoteGranted, RequestPreVote, Term

_SLOW_DISK_FACTOR = 5  # limit of the extra time for slow disks, in election timeouts
_STAGGER = 0.1  # time between the requests of two voters, in minimum election timeouts


class Elections:
    """The election timer of one node, its pre-votes and its candidacies."""

    def __init__(
        self,
        node_id: str,
        voters: Callable[[], Collection[str]],
        engine: Engine,
        log: Log,
        host: Host,
        random: Random,
        *,
        timeout_s: tuple[float, float],
        guards: Guards,
        send: Callable[[str, Message], object],
        forget_leader: Callable[[], None],
        after_election: Callable[[], None],
        may_vote: Callable[[], bool],
    ) -> None:
        """`timeout_s` is the range of the election timeout: (minimum, maximum).

        `voters` returns all current voters. While `may_vote` returns False, because the disk hangs,
        the node neither starts an election nor agrees to pre-votes.
        """
        self._node_id = node_id
        self._voters_now = voters
        self._engine = engine
        self._log = log
        self._host = host
        self._random = random
        self._timeout_min_s, self._timeout_max_s = timeout_s
        self._guards = guards

        self._send = send
        self._forget_leader = forget_leader
        self._after_election = after_election
        self._may_vote = may_vote

        self._timer: Timer | None = None
        self._timer_s = 0.0  # when the timer fires
        self._deadline_s = 0.0
        self._timeout_s = self._timeout_max_s
        self.heard_s = float("-inf")  # when a leader of the current term last sent a message
        self._ended_s = float("-inf")  # when the last leader's process has ended, if that is known
        self._voted_s = 0.0  # when this node last voted, for another node or for itself
        self._was_excused = False

        self._number = 0  # identifies the current round of pre-votes
        self._agreeing: set[str] = set()
        self._counted: dict[str, int] = {}  # by member: the term of its last vote for this node
        self.elections = 0  # number of elections that this node has started, for metrics

    @property
    def _majority(self) -> int:
        return len(self._voters_now()) // 2 + 1

    def start(self) -> None:
        """Wait for a leader. A single voter starts an election at once."""
        self._restart_timeout()
        self._arm()
        if list(self._voters_now()) == [self._node_id]:
            self.start_election()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def heard_from_leader(self) -> None:
        """Restart the timeout: the current leader has sent a message."""
        self._was_excused = False
        self.heard_s = self._host.time()
        self._deadline_s = self.heard_s + self._timeout_s

    def leader_ended(self) -> None:
        """Stop waiting for the leader: its process has probably ended.

        The remaining voters request pre-votes one after another, so that only one starts an
        election. If the leader lives, the voters that hear from it refuse.
        """
        self._ended_s = self._host.time()
        remaining = [voter for voter in self._voters_now() if voter != self._engine.leader]
        if self._node_id in remaining:
            rank = remaining.index(self._node_id) + 1
            soon_s = self._ended_s + rank * self._timeout_min_s * _STAGGER
            self._deadline_s = min(self._deadline_s, soon_s)
            self.stop()
            self._arm()

    def on_voted(self) -> None:
        """Restart the timeout, so that the candidate has time to win."""
        self._restart_timeout()
        self._voted_s = self._host.time()

    def on_vote_sent(self) -> None:
        """Restart the timeout when this node sends its vote.

        The timeout is extended by the time that it took to write the vote to disk, because the
        other nodes' disks may be as slow.
        """
        self._restart_timeout()
        took_s = self._host.time() - self._voted_s
        self._deadline_s += min(took_s, self._timeout_max_s * _SLOW_DISK_FACTOR)

    def start_election(self) -> None:
        """Start an election now, if this node is a voter."""
        if self._node_id not in self._voters_now():
            return

        self._number += 1  # ignore answers to earlier pre-vote requests
        self._agreeing.clear()
        self._restart_timeout()
        if not self._may_vote():
            return
        self.elections += 1
        self._voted_s = self._host.time()
        self._engine.elect()
        self._after_election()

    def answer_pre_vote(self, peer: str, message: RequestPreVote) -> None:
        """Agree to a pre-vote if there is no leader and the candidate's log is up to date."""
        engine = self._engine
        log = self._log
        if message.term < log.term:
            if self._guards.old_terms_are_answered:
                self._send(peer, Term(log.term))
            return
        if message.term > log.term and not self._guards.old_terms_are_answered:
            return

        engine.observe_term(message.term)

        # Refuse while the leader is alive, so that a node that was cut off cannot depose it.
        is_behind = (message.last_term, message.last_index) < (log.last_term, log.last_index)
        is_silent = self._host.time() - self.heard_s >= self._timeout_min_s
        hears_leader = not is_silent and self.heard_s > self._ended_s
        is_free = engine.role is not Role.LEADER and not hears_leader and self._may_vote()
        if is_free and not is_behind:
            self._send(peer, PreVoteGranted(log.term, message.number))

    def count_pre_vote(self, peer: str, message: PreVoteGranted) -> None:
        """Count a pre-vote. If a majority has agreed, start an election."""
        if (
            message.number != self._number
            or message.term != self._log.term
            or not self._agreeing
            or self._engine.role is Role.LEADER
        ):
            return
        self._agreeing.add(peer)
        if len(self._agreeing) >= self._majority:
            self.start_election()

    def is_first_vote(self, peer: str, term: int) -> bool:
        """Whether a member's vote in this term has not been counted yet."""
        is_first = self._counted.get(peer) != term
        self._counted[peer] = term
        return is_first or not self._guards.one_vote_a_member

    def _restart_timeout(self) -> None:
        self._timeout_s = self._random.uniform(self._timeout_min_s, self._timeout_max_s)
        self._deadline_s = self._host.time() + self._timeout_s

    def _arm(self) -> None:
        # Wait for one timeout at most, because the deadline may move to an earlier time.
        delay_s = min(max(self._deadline_s - self._host.time(), 0.0), self._timeout_max_s)
        self._timer_s = self._host.time() + delay_s
        self._timer = self._host.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        now_s = self._host.time()
        if self._engine.role is Role.LEADER:
            self._restart_timeout()
        elif now_s >= self._deadline_s:
            has_slept = now_s - self._timer_s > self._timeout_min_s / 4
            if has_slept and not self._was_excused:
                # The process was suspended, so read the leader's pending messages first. But do not
                # wait twice in a row: otherwise, a node whose timer is always late would never
                # start an election.
                self._was_excused = True
                self._restart_timeout()
            else:
                self._was_excused = False
                self._request_pre_votes()
        if self._timer is not None:
            self._arm()

    def _request_pre_votes(self) -> None:
        self._restart_timeout()
        self._forget_leader()
        voters = self._voters_now()
        is_on_disk = self._log.durable_mark >= self._log.term_mark
        if self._node_id not in voters or not (self._may_vote() and is_on_disk):
            return  # This node may not vote, or its last vote is not on disk yet.
        if not self._guards.pre_vote:
            self.start_election()
            return

        self._number += 1
        self._agreeing = {self._node_id}
        log = self._log
        message = RequestPreVote(log.term, log.last_index, log.last_term, self._number)
        for peer in voters:
            if peer != self._node_id:
                self._send(peer, message)
        if len(self._agreeing) >= self._majority:
            self.start_election()
