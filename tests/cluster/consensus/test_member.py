"""The guards of a consensus member, one message at a time."""

from dataclasses import replace

import pytest

from ritornello_cluster.consensus.engine import Role
from ritornello_cluster.consensus.guards import ALL_GUARDS, Guards
from ritornello_cluster.consensus.log import NO_OP, Recovered
from ritornello_cluster.consensus.member import ConsensusSettings, DivergedError
from ritornello_cluster.consensus.messages import (
    AppendEntries,
    AppendEntriesAccepted,
    AppendEntriesRejected,
    Declined,
    MalformedMessageError,
    PreVoteGranted,
    RequestPreVote,
    RequestVote,
    Term,
    TimeoutNow,
    VoteGranted,
    encode,
)
from ritornello_cluster.storage.errors import StorageError
from ritornello_cluster.storage.records import Entry
from ritornello_state.levels import LEVEL
from ritornello_state.members import MemberEntry, Members, encode_members
from tests.cluster.consensus.rig import Rig, batch
from tests.simulation.world import library_clock


def recovered(*terms: int, commit: int = 1, base: tuple[int, int] = (1, 0)) -> Recovered:
    """A recovered log: its base, followed by one entry of each of these terms."""
    entries = [(batch(index), index, term) for index, term in enumerate(terms, base[0] + 1)]
    return Recovered(
        base[0],
        base[1],
        entries,
        term=max(terms, default=0),
        voted_for=None,
        commit_index=commit,
    )


def leading(log: Recovered | None = None, guards: Guards = ALL_GUARDS) -> Rig:
    """A member that has won an election, and has the first entry of its term on disk."""
    rig = Rig(log, guards=guards)
    rig.lead()
    rig.sync()
    return rig


@pytest.fixture
def rig() -> Rig:
    return Rig()


# A resent prefix


@pytest.mark.parametrize(("has_guard", "left"), [(True, [2, 3, 4]), (False, [2])])
def test_a_resent_prefix_truncates_the_log_only_without_its_guard(
    has_guard: bool, left: list[int]
) -> None:
    rig = Rig(guards=replace(ALL_GUARDS, matching_entries_stay=has_guard))
    rig.follow(1, (1, 0), (1, batch(2)), (1, batch(3)), (1, batch(4)))
    rig.sync()
    rig.follow(1, (1, 0), (1, batch(2)))
    assert [index for index, _, _ in rig.entries] == left


def test_only_a_conflicting_suffix_is_truncated() -> None:
    rig = Rig(recovered(1, 1, 1, 1))
    rig.follow(2, (1, 0), (1, batch(2)), (1, batch(3)), (2, b"\x96 another"))
    assert [(index, term) for index, term, _ in rig.entries] == [(2, 1), (3, 1), (4, 2)]


def test_a_heartbeat_truncates_nothing() -> None:
    rig = Rig(recovered(1, 1, 1))
    rig.follow(1, (2, 1))
    assert len(rig.entries) == 3


@pytest.mark.parametrize("first", [2, 3])
def test_a_leader_that_contradicts_committed_entries_stops_the_node(first: int) -> None:
    rig = Rig(recovered(1, 1, 1, commit=3))
    rig.follow(2, (first - 1, 1 if first > 2 else 0), (2, b"\x96 another"))
    assert isinstance(rig.failure, DivergedError)
    assert len(rig.entries) == 3


def test_a_leader_with_another_committed_previous_entry_stops_the_node() -> None:
    rig = Rig(recovered(1, 1, commit=3))
    rig.follow(3, (3, 2))
    assert isinstance(rig.failure, DivergedError)


def test_entries_covered_by_a_checkpoint_are_not_appended_again() -> None:
    rig = Rig(recovered(2, base=(10, 2), commit=10))
    rig.follow(2, (8, 1), (1, batch(9)), (2, batch(10)), (2, batch(11)), (2, batch(12)))
    assert [index for index, _, _ in rig.entries] == [11, 12]
    rig.follow(2, (3, 1), (1, batch(4)))
    rig.sync()
    assert rig.acknowledged() == 12


def test_a_leader_that_contradicts_a_checkpoint_stops_the_node() -> None:
    rig = Rig(recovered(2, base=(10, 2), commit=10))
    rig.follow(3, (8, 1), (1, batch(9)), (3, batch(10)), (3, batch(11)))
    assert isinstance(rig.failure, DivergedError)


def test_an_ack_of_covered_entries_does_not_exceed_the_leaders_log() -> None:
    rig = Rig(recovered(base=(10, 2), commit=10))
    rig.follow(3, (3, 1), (1, batch(4)))
    rig.sync()
    assert rig.acknowledged() == 4
    rig.follow(3, (4, 1))
    assert rig.take(AppendEntriesAccepted) == []
    rig.follow(3, (4, 1), *[(3, batch(index)) for index in range(5, 12)])
    assert isinstance(rig.failure, DivergedError)


def test_a_slow_vote_does_not_delay_the_next_election() -> None:
    rig = Rig(settings=ConsensusSettings(disk_timeout_ms=60_000))
    rig.run(5)
    rig.deliver("b", RequestVote(1, 1, 0))
    rig.run(20)
    rig.sync()  # the vote is on disk only after this
    assert len(rig.take(VoteGranted)) == 1
    rig.run(0.9)
    rig.follow(1, (1, 0))
    rig.take(RequestPreVote)
    rig.run(2.5)
    assert rig.take(RequestPreVote), "no pre-vote although the leader is silent"


# Catching up


def test_a_gap_is_answered_with_the_commit_index() -> None:
    rig = Rig(recovered(1, 1, 1, commit=3))
    rig.follow(4, (9, 4), (4, batch(10)))
    assert rig.take(AppendEntriesRejected) == [AppendEntriesRejected(4, 9, 4)]
    assert rig.member.leader == "b"


def test_a_conflicting_previous_entry_is_answered_with_the_commit_index() -> None:
    rig = Rig(recovered(1, 1, 2, 2, commit=2))
    rig.follow(4, (4, 3))
    assert rig.take(AppendEntriesRejected) == [AppendEntriesRejected(4, 4, 3)]
    assert len(rig.entries) == 4


# Votes and acknowledgements are sent only once they are on disk


def test_entries_are_acknowledged_when_they_are_on_disk(rig: Rig) -> None:
    rig.follow(1, (1, 0), (1, batch(2)))
    assert rig.acknowledged() == 0, "an answer that promises nothing"
    rig.sync()
    assert rig.acknowledged() == 2


def test_a_heartbeat_is_answered_with_the_last_index_on_disk() -> None:
    rig = Rig(recovered(1, 1))
    rig.follow(1, (3, 1), (1, batch(4)))
    assert rig.acknowledged() == 3
    rig.follow(1, (4, 1))
    assert rig.acknowledged() is None, "a new commit index without entries needs no answer"
    rig.run(0.1)
    rig.follow(1, (4, 1))
    assert rig.acknowledged() == 3


def test_nothing_is_acknowledged_in_a_term_that_is_not_on_disk() -> None:
    rig = Rig(recovered(1, 1))
    rig.follow(5, (3, 1))
    assert rig.acknowledged() == 0, "an answer that promises nothing"
    rig.sync()
    assert rig.acknowledged() == 3


def test_truncated_entries_are_no_longer_acknowledged() -> None:
    rig = Rig(recovered(1, 1, 1))
    rig.follow(2, (2, 1), (2, b"\x96 another"))
    rig.sent.clear()
    rig.follow(2, (3, 2))
    assert rig.take(AppendEntriesAccepted) == [], "the term is not on disk"
    rig.writes.pop(0)[1](None)  # writes the term, the truncation and the entry
    rig.run()
    assert rig.acknowledged() == 3


def test_a_vote_is_sent_after_it_is_on_disk(rig: Rig) -> None:
    rig.deliver("b", RequestVote(1, 1, 0))
    assert rig.take(VoteGranted) == []
    rig.sync()
    assert rig.take(VoteGranted, "b") == [VoteGranted(1)]


def test_a_late_vote_is_not_sent_in_a_later_term(rig: Rig) -> None:
    rig.deliver("b", RequestVote(1, 1, 0))
    rig.deliver("c", RequestVote(2, 1, 0))
    rig.sync()
    assert rig.take(VoteGranted) == [VoteGranted(2)]


def test_a_candidate_requests_votes_after_its_own_is_on_disk(rig: Rig) -> None:
    rig.member.elections.start_election()
    rig.run()
    assert rig.take(RequestVote) == []
    rig.sync()
    assert rig.take(RequestVote) == [RequestVote(1, 1, 0)] * 2


def test_a_member_votes_once_per_term() -> None:
    rig = Rig(Recovered(term=3, voted_for="c"))
    rig.deliver("b", RequestVote(3, 1, 0))
    rig.sync()
    assert rig.take(VoteGranted) == []


def test_a_failing_observer_stops_the_member(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_peer: str, _message: object) -> None:
        raise RuntimeError("a defect")

    monkeypatch.setattr(rig, "on_message", fail)
    rig.member.receive("b", encode(Declined(1, 0, 0)))
    assert isinstance(rig.failure, RuntimeError)


def test_a_failing_disk_stops_the_member(rig: Rig) -> None:
    rig.follow(1, (1, 0), (1, batch(2)))
    rig.writes.pop(0)[1](StorageError("no"))
    rig.run()
    assert isinstance(rig.failure, StorageError)
    rig.sent.clear()
    rig.follow(1, (2, 1), (1, batch(3)))
    assert rig.sent == []


# A leader


def test_a_leader_sends_entries_before_they_are_on_its_disk() -> None:
    rig = leading()
    rig.deliver("b", AppendEntriesAccepted(1, 2))
    rig.sent.clear()
    rig.member.propose(batch(3))
    rig.run()
    assert rig.writes, "the entry is already on disk"
    (append,) = rig.take(AppendEntries, "b")
    assert append.entries == ((1, batch(3)),)


def test_a_leader_counts_its_own_copy_once_it_is_on_disk(rig: Rig) -> None:
    rig.lead()
    rig.deliver("b", AppendEntriesAccepted(1, 2))
    assert rig.committed == 0
    rig.sync()
    assert rig.committed == 2


def test_without_its_guard_a_leader_counts_entries_not_yet_on_disk() -> None:
    rig = Rig(guards=replace(ALL_GUARDS, own_copy_waits_for_disk=False))
    rig.lead()
    rig.deliver("b", AppendEntriesAccepted(1, 2))
    assert rig.committed == 2


def test_an_ack_of_another_term_is_ignored() -> None:
    rig = leading(Recovered(term=4))
    rig.deliver("b", AppendEntriesAccepted(3, 2))
    assert rig.committed == 0
    rig.deliver("b", AppendEntriesAccepted(5, 2))
    assert rig.committed == 2


def test_an_ack_beyond_the_log_is_ignored() -> None:
    rig = leading()
    rig.deliver("b", AppendEntriesAccepted(1, 3))
    assert rig.committed == 0
    assert rig.member.replication.progress["b"].match_index == 0


def test_a_leader_steps_down_after_an_ack_of_a_higher_term(rig: Rig) -> None:
    rig.lead()
    rig.deliver("b", AppendEntriesAccepted(7, 1))
    assert rig.member.engine.role is Role.FOLLOWER
    assert rig.member.term == 7


def test_a_vote_counts_once() -> None:
    rig = Rig(others=("b", "c", "d", "e"))
    rig.member.elections.start_election()
    rig.sync()
    for _ in range(3):
        rig.deliver("b", VoteGranted(1))
    assert not rig.member.is_leader
    rig.deliver("c", VoteGranted(1))
    assert rig.member.is_leader


def test_without_its_guard_a_member_that_votes_twice_makes_a_leader() -> None:
    guards = replace(ALL_GUARDS, one_vote_a_member=False)
    rig = Rig(others=("b", "c", "d", "e"), guards=guards)
    rig.member.elections.start_election()
    rig.sync()
    rig.deliver("b", VoteGranted(1))
    rig.deliver("b", VoteGranted(1))
    assert rig.member.is_leader


def test_without_its_guard_an_ack_of_another_leadership_commits() -> None:
    rig = leading(Recovered(term=4), replace(ALL_GUARDS, acks_name_their_term=False))
    rig.deliver("b", AppendEntriesAccepted(3, 2))
    assert rig.committed == 2


def test_a_follower_takes_no_proposals(rig: Rig) -> None:
    assert not rig.member.propose(batch(2))
    rig.lead()
    assert rig.member.propose(batch(3))


def test_a_learner_of_a_single_voter_waits_for_the_voters_disk() -> None:
    rig = Rig(others=())
    rig.run()
    rig.sync()
    rig.member.on_connected("b", 1)
    rig.deliver("b", AppendEntriesAccepted(1, 2))
    rig.member.propose(batch(3))
    rig.run(0.25)  # several heartbeats, while the disk writes
    assert max(one.commit_index for one in rig.take(AppendEntries, "b")) == 2
    rig.sync()
    rig.run(0.25)
    assert max(one.commit_index for one in rig.take(AppendEntries, "b")) == 3


def test_the_next_leader_replaces_an_entry_that_was_not_sent() -> None:
    rig = leading()
    rig.member.propose(batch(3))
    rig.member.receive("b", encode(Term(9)))
    rig.run()
    rig.follow(9, (2, 1), (9, batch(4)))
    assert rig.entries == [(2, 1, NO_OP), (3, 9, batch(4))]


def test_a_large_entry_goes_in_one_message() -> None:
    rig = leading()
    rig.deliver("b", AppendEntriesAccepted(1, 2))
    rig.sent.clear()
    large = batch(3) + bytes(3_000_000)
    rig.member.propose(large)
    rig.run()
    (append,) = rig.take(AppendEntries, "b")
    assert append.entries == ((1, large),)


def test_acks_cause_no_resends() -> None:
    rig = leading()
    rig.deliver("b", AppendEntriesAccepted(1, 2))
    rig.sent.clear()
    for number in range(3, 6):
        rig.member.propose(batch(number))
        rig.run()
    rig.sync()
    rig.deliver("b", AppendEntriesAccepted(1, 3))
    rig.deliver("b", AppendEntriesAccepted(1, 4))
    sent = [entry for append in rig.take(AppendEntries, "b") for entry in append.entries]
    assert sent == [(1, batch(3)), (1, batch(4)), (1, batch(5))]


def test_a_new_leader_probes_where_a_followers_log_matches() -> None:
    rig = leading(recovered(1, 1, 1, 1))
    (probe,) = rig.take(AppendEntries, "b")
    assert (probe.previous_index, probe.entries) == (5, ((2, NO_OP),))
    rig.deliver("b", AppendEntriesRejected(2, 5, 3))
    assert rig.take(AppendEntries, "b")[0].previous_index == 2
    rig.deliver("b", AppendEntriesRejected(2, 5, 2))
    assert rig.take(AppendEntries, "b") == [], "an answer to the first probe"


def test_a_follower_that_needs_compacted_entries_is_behind() -> None:
    rig = leading(recovered(3, base=(100, 3), commit=100))
    rig.deliver("b", AppendEntriesRejected(4, 101, 7))
    rig.deliver("b", AppendEntriesRejected(4, 100, 7))
    assert rig.behind == ["b"]


def test_a_follower_with_a_commit_index_below_the_base_is_probed_at_the_base() -> None:
    rig = leading(recovered(3, 3, 3, base=(100, 3), commit=100))
    rig.sent.clear()
    rig.deliver("b", AppendEntriesRejected(4, 103, 100))
    probe, heartbeat = rig.take(AppendEntries, "b")
    assert (probe.previous_index, len(probe.entries)) == (100, 4)
    assert (heartbeat.previous_index, heartbeat.entries) == (104, ())
    assert rig.behind == []
    rig.deliver("b", AppendEntriesAccepted(4, 104))
    progress = rig.member.replication.progress["b"]
    assert (progress.match_index, progress.is_probing, progress.in_flight_bytes) == (104, False, 0)


def test_a_follower_that_lacks_the_base_is_behind_after_one_more_probe() -> None:
    rig = leading(recovered(3, 3, 3, base=(100, 3), commit=100))
    rig.deliver("b", AppendEntriesRejected(4, 103, 7))
    rig.sent.clear()
    # Response to a heartbeat sent before the probe.
    rig.deliver("b", AppendEntriesRejected(4, 104, 7))
    assert rig.behind == []
    rig.sent.clear()
    rig.deliver("b", AppendEntriesRejected(4, 100, 7))
    assert rig.behind == ["b"]
    assert [append.entries for append in rig.take(AppendEntries, "b")] == [()]
    rig.deliver("b", AppendEntriesRejected(4, 100, 7))
    rig.run(1)
    assert rig.behind == ["b"], "reported twice"


def test_an_old_conflict_at_the_new_base_causes_no_snapshot() -> None:
    rig = leading(recovered(3, 3, 3, base=(100, 3), commit=100))
    rig.deliver("c", AppendEntriesAccepted(4, 104))
    rig.deliver("b", AppendEntriesRejected(4, 103, 102))
    assert rig.take(AppendEntries, "b")[-2].previous_index == 101
    rig.member.rebase(104, 4)  # the probe carries all entries up to the new base
    # Response to a heartbeat sent before the probe.
    rig.deliver("b", AppendEntriesRejected(4, 104, 102))
    assert rig.behind == []
    rig.deliver("b", AppendEntriesAccepted(4, 104))
    assert rig.member.replication.progress["b"].next_index == 105
    assert rig.behind == []


def test_a_reconnected_follower_is_probed_before_it_counts_as_behind() -> None:
    rig = leading()
    for peer in ("b", "c"):
        rig.deliver(peer, AppendEntriesAccepted(1, 2))
    rig.member.rebase(2, 1)
    assert rig.log.last_index == rig.log.base_index
    for incarnation, answer in (
        (2, AppendEntriesAccepted(1, 2)),
        (3, AppendEntriesRejected(1, 2, 1)),
    ):
        rig.member.on_disconnected("b")
        rig.member.on_connected("b", incarnation)
        rig.sent.clear()
        rig.run(0.15)
        assert {append.previous_index for append in rig.take(AppendEntries, "b")} == {2}
        assert rig.behind == []
        rig.deliver("b", answer)
    assert rig.behind == ["b"]


# The commit index


def test_a_follower_commits_only_entries_that_match_the_leaders() -> None:
    rig = Rig(recovered(1, 1, 1, 1))
    rig.follow(2, (2, 1), commit=5)
    rig.sync()
    assert rig.member.committed_index == 2


def test_a_follower_commits_entries_that_its_disk_lacks(rig: Rig) -> None:
    rig.follow(1, (1, 0), (1, batch(2)), (1, batch(3)), commit=2)
    assert (rig.member.committed_index, rig.log.durable_index) == (2, 1)


def with_unwritten_entry(others: tuple[str, ...]) -> Rig:
    """A leader that has committed entry 2, and whose disk lacks entry 3."""
    rig = Rig(others=others)
    for peer in others:
        rig.member.on_connected(peer, 1)
    rig.member.elections.start_election()
    rig.sync()
    for peer in others:
        rig.deliver(peer, VoteGranted(1))
    rig.sync()
    for peer in others:
        rig.deliver(peer, AppendEntriesAccepted(1, 2))
    rig.member.propose(batch(3))
    rig.run()
    assert (rig.member.committed_index, rig.log.durable_index) == (2, 2)
    return rig


@pytest.mark.parametrize("has_own_copy", [True, False])
@pytest.mark.parametrize("voters", [2, 3, 4, 5])
def test_any_majority_of_disks_commits_an_entry(voters: int, has_own_copy: bool) -> None:
    others = tuple("bcde"[: voters - 1])
    rig = with_unwritten_entry(others)
    if has_own_copy:
        rig.sync()
    for copies, peer in enumerate(others, 2 if has_own_copy else 1):
        rig.deliver(peer, AppendEntriesAccepted(1, 3))
        assert rig.member.committed_index == (3 if 2 * copies > voters else 2)


def test_a_peer_without_a_vote_does_not_replace_the_leaders_copy() -> None:
    rig = with_unwritten_entry(("b", "c"))
    rig.member.on_connected("learner", 1)
    rig.member.on_connected("c", 2, has_new_disk=True)
    for peer in ("learner", "c", "b"):
        rig.deliver(peer, AppendEntriesAccepted(1, 3))
    assert rig.member.committed_index == 2


def test_followers_alone_commit_no_entry_of_an_earlier_term() -> None:
    rig = Rig(recovered(1))
    rig.lead()
    rig.member.propose(batch(4))
    rig.run()
    for peer in ("b", "c"):
        rig.deliver(peer, AppendEntriesAccepted(2, 2))
    assert rig.member.committed_index == 1


def test_a_single_voter_that_gets_a_second_voter_commits_nothing_before_its_disk() -> None:
    rig = Rig(others=())
    rig.sync()
    rig.member.propose(batch(3))
    rig.run(0.2)
    assert (rig.log.commit_index, rig.log.durable_index) == (3, 2), "the engine is ahead"

    rig.member.on_connected("b", 1)
    voters = tuple(MemberEntry(name, "", 0, is_voter=True) for name in "ab")
    rig.member.propose(encode_members(Members("cluster", LEVEL, voters)))
    rig.deliver("b", AppendEntriesAccepted(1, 4))
    assert rig.member.committed_index == 2
    rig.sync()
    assert rig.member.committed_index == 4


@pytest.mark.parametrize(("write_s", "is_spare"), [(0.001, True), (0.01, False)])
def test_a_follower_is_not_spare_while_it_replaces_a_slow_disk(write_s, is_spare) -> None:
    rig = with_unwritten_entry(("b", "c"))
    rig.run(write_s)
    for peer in ("b", "c"):
        rig.deliver(peer, AppendEntriesAccepted(1, 3))
    assert rig.member.committed_index == 3
    assert rig.member.replication.progress["c"].is_spare == is_spare


def test_a_disk_is_slow_although_one_fsync_answers_two_writes_at_once() -> None:
    rig = with_unwritten_entry(("b", "c"))
    rig.member.propose(batch(4))
    rig.run(0.05)
    rig.sync()
    rig.member.propose(batch(5))
    rig.run(0.001)
    for peer in ("b", "c"):
        rig.deliver(peer, AppendEntriesAccepted(1, 5))
    assert not rig.member.replication.progress["c"].is_spare


# Elections


def test_a_node_that_hears_a_leader_denies_a_pre_vote(rig: Rig) -> None:
    rig.follow(1, (1, 0))
    rig.deliver("c", RequestPreVote(1, 1, 0, 1))
    assert rig.take(PreVoteGranted) == []


def test_a_node_without_a_leader_grants_a_pre_vote_and_stays_in_its_term(rig: Rig) -> None:
    rig.deliver("c", RequestPreVote(0, 1, 0, 7))
    assert rig.take(PreVoteGranted) == [PreVoteGranted(0, 7)]
    assert rig.member.term == 0


def test_a_candidate_that_lacks_entries_gets_no_pre_vote() -> None:
    rig = Rig(recovered(1, 2))
    rig.deliver("c", RequestPreVote(2, 9, 1, 7))
    assert rig.take(PreVoteGranted) == []


def test_a_majority_of_pre_votes_begins_an_election(rig: Rig) -> None:
    rig.run(1.1)
    request = rig.take(RequestPreVote, "b")[-1]
    assert rig.member.term == 0
    rig.deliver("b", PreVoteGranted(0, request.number - 1))
    assert rig.member.term == 0, "the member counted an answer to an earlier request"
    rig.deliver("b", PreVoteGranted(0, request.number))
    assert rig.member.term == 1


def test_a_message_of_an_old_term_is_answered_with_the_new_term() -> None:
    rig = Rig(Recovered(term=5))
    rig.follow(3, (1, 0), (3, batch(2)))
    rig.deliver("b", RequestVote(4, 9, 4))
    rig.deliver("b", RequestPreVote(4, 9, 4, 1))
    assert rig.take(Term, "b") == [Term(5)] * 3
    assert rig.entries == []


def test_a_leader_without_a_majority_steps_down(rig: Rig) -> None:
    with library_clock(lambda: rig.world.now_s):
        rig.lead()
        rig.sync()
        rig.deliver("b", AppendEntriesAccepted(1, 2))
        rig.run(0.9)
        assert rig.member.is_leader
        rig.run(0.5)
        assert not rig.member.is_leader


def test_a_leader_that_was_suspended_hears_its_followers_before_it_steps_down(rig: Rig) -> None:
    with library_clock(lambda: rig.world.now_s):
        rig.lead()
        rig.sync()
        rig.deliver("b", AppendEntriesAccepted(1, 2))
        rig.host.pause(30)
        rig.run(30.01)
        assert rig.member.is_leader
        rig.run(1.5)
        assert not rig.member.is_leader


def test_leadership_is_transferred_only_to_a_follower_with_all_entries() -> None:
    rig = leading()
    assert not rig.member.hand_over("b")
    rig.deliver("b", AppendEntriesAccepted(1, 2))
    rig.sent.clear()
    assert rig.member.hand_over("b")
    assert rig.take(TimeoutNow, "b") == [TimeoutNow(1)]


def test_timeout_now_starts_an_election_despite_a_live_leader(rig: Rig) -> None:
    rig.follow(1, (1, 0))
    rig.deliver("c", TimeoutNow(1))
    assert rig.member.term == 1, "the message is ignored, as c is not the leader"
    rig.deliver("b", TimeoutNow(1))
    assert rig.member.term == 2


def test_a_single_node_leads_and_commits_entries_on_its_disk() -> None:
    rig = Rig(others=())
    rig.run()
    assert rig.member.is_leader
    assert rig.committed == 0
    rig.sync()
    assert rig.committed == 2
    rig.member.propose(batch(3))
    rig.run()
    assert rig.committed == 2
    rig.sync()
    assert rig.committed == 3


# Invalid messages


@pytest.mark.parametrize(
    "command", [b"", b"\x00anything", b"\x01more", b"\x02members", b"\x03version", b"\x0f"]
)
def test_entries_that_the_library_would_unpickle_are_refused(rig: Rig, command: bytes) -> None:
    with pytest.raises(MalformedMessageError):
        rig.follow(1, (1, 0), (1, command))
    assert rig.entries == []


def test_a_second_leader_of_a_term_is_ignored() -> None:
    rig = leading()
    rig.follow(1, (1, 0), (1, batch(2)))
    assert rig.member.is_leader
    assert [command for _, _, command in rig.entries] == [NO_OP]


def test_received_entries_are_written_to_disk(rig: Rig) -> None:
    rig.follow(1, (1, 0), (1, batch(2)), (1, batch(3)))
    written = [record for records, _ in rig.writes for record in records]
    assert Entry(2, 1, batch(2)) in written
    assert Entry(3, 1, batch(3)) in written
