"""A follower learns that its leader's process has ended."""

from ritornello_cluster.consensus.messages import PreVoteGranted, RequestPreVote
from tests.cluster.consensus.rig import Rig


def following() -> Rig:
    """A member that has just heard from its leader, b."""
    rig = Rig()
    rig.follow(1, (1, 0))
    rig.sync()
    rig.take(RequestPreVote)
    return rig


def test_the_remaining_voters_request_pre_votes_one_after_another() -> None:
    rig = following()
    rig.member.on_ended("b")
    rig.run(0.06)
    assert len(rig.take(RequestPreVote, "c")) == 1, "a is the first of the remaining voters"
    rig = following()
    rig.follow(2, (1, 0), leader="c")
    rig.sync()
    rig.member.on_ended("c")
    rig.run(0.06)
    assert len(rig.take(RequestPreVote, "b")) == 1


def test_a_member_whose_leader_has_ended_agrees_to_a_pre_vote() -> None:
    rig = following()
    rig.member.on_ended("b")
    rig.deliver("c", RequestPreVote(1, 1, 0, 7))
    assert rig.take(PreVoteGranted) == [PreVoteGranted(1, 7)]


def test_a_leader_that_sends_again_has_not_ended() -> None:
    rig = following()
    rig.member.on_ended("b")
    rig.run(0.01)
    rig.follow(1, (1, 0))
    rig.deliver("c", RequestPreVote(1, 1, 0, 7))
    rig.run(0.4)
    assert rig.take(PreVoteGranted) == []
    assert rig.member.leader == "b"


def test_the_end_of_another_follower_changes_nothing() -> None:
    rig = following()
    rig.member.on_ended("c")
    rig.run(0.4)
    assert rig.take(RequestPreVote) == []
    assert rig.member.leader == "b"
