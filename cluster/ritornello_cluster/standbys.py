"""Rules for standbys: members that get all entries, never vote, and are never waited for.

A node asks for this role with `node.standby`, in its introduction. The leader then marks it in the
list of members. So the role outlasts the setting, and all nodes know it while the standby is down.
"""

from collections import deque
from collections.abc import Collection

from ritornello_cluster.consensus.member import Member
from ritornello_cluster.node_info import NodeInfo
from ritornello_state.levels import STANDBY_LEVEL

_SAMPLE_S = 1.0
_SAMPLES_MAX = 3600


def level_problem(standby: str, other: NodeInfo) -> str:
    """Why a standby cannot work with another node; empty if it can.

    Both of them check this, because an earlier release would give the standby a vote.
    """
    level = min(other.level, other.cluster_level or other.level)
    if level >= STANDBY_LEVEL:
        return ""
    return (
        f"{standby} has `node.standby`, which needs level {STANDBY_LEVEL}, but the cluster has at "
        f"most level {level}: upgrade all nodes, switch `node.hold_level` off, and add it when "
        "the level has risen"
    )


def vote_problem(standby: str, voters: Collection[str]) -> str:
    """Why a node cannot be a standby; empty if it can. The others may depend on its vote."""
    if standby not in voters:
        return ""
    return (
        f"{standby} has `node.standby`, but it is a voter: remove that setting. To make it a "
        "standby, remove the member, and add it again with an empty data directory"
    )


class Lags:
    """Measures on the leader how long each standby has lacked a committed entry."""

    def __init__(self, member: Member) -> None:
        self._member = member
        # For each standby, oldest first: committed indexes that it lacks, with their times.
        self._lacking: dict[str, deque[tuple[int, float]]] = {}
        self.seconds: dict[str, float] = {}  # by standby

    def check(self, now_s: float) -> None:
        member = self._member
        standbys = member.standbys if member.is_leader else ()
        self._lacking = {standby: self._lacking.get(standby, deque()) for standby in standbys}
        self.seconds = {standby: self._measure(standby, now_s) for standby in standbys}

    def _measure(self, standby: str, now_s: float) -> float:
        lacking = self._lacking[standby]
        index = self._member.committed_index
        if len(lacking) >= _SAMPLES_MAX:
            lacking.pop()  # after a long absence, the oldest samples matter
        if not lacking or now_s >= lacking[-1][1] + _SAMPLE_S:
            lacking.append((index, now_s))

        match_index = self._member.replication.progress_of(standby).match_index
        while lacking and lacking[0][0] <= match_index:
            lacking.popleft()
        return now_s - lacking[0][1] if lacking else 0.0
