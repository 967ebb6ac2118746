"""Finds out whether a node's commits are slow, and why: the warning `commits_slow`.

Each figure is a median of recent samples, so a stall or an election has no effect. Nodes share
their `Vitals`, because the cause is often at another node. The leader reports what delays all
writes, and a follower only what delays its own clients.
"""

import time
from collections import deque
from collections.abc import Mapping
from itertools import combinations
from math import inf
from statistics import median_low
from typing import NamedTuple

from msgspec import Struct

from ritornello_api.warnings.rules import ClusterWarning, Found, duration
from ritornello_cluster import MemberStatus
from ritornello_cluster.availability import DISK_HANGS
from ritornello_cluster.histogram import HistogramValues
from ritornello_cluster.metrics import NodeMetrics
from ritornello_state.limits import KIB, MIB, SECOND_MS

# A delay must show in the long and in the short span, and its cause in the middle one. So the
# cause is known before the warning begins, and until it ends.
_SAMPLES = 15
_CAUSE_SAMPLES = 9
_LATEST_SAMPLES = 5
_SAMPLES_MIN = 7  # with fewer samples that have commits, the node counts as idle
# This is a bound of the histogram, and twice a follower's commit with voters in several regions.
_SLOW_S = 0.25
_LAG_S = 0.1
_FSYNC_S = 0.1  # `disk_slow` has the same limit
# From these rates on, a node's own load explains its delays.
_BUSY_CPU_SHARE = 0.2
_BUSY_BYTES_PER_S = 5 * MIB
_LIGHT_BYTES_PER_S = 32 * KIB  # above this, load is likelier than an unknown cause


class Vitals(Struct, frozen=True):
    """A node's figures, for one sample or as medians."""

    lag_s: float = 0.0
    fsync_s: float = 0.0
    cpu_share: float = 0.0
    bytes_per_s: float = 0.0  # written to the journal


class Counters(NamedTuple):
    """A node's counters at one moment."""

    time_s: float
    cpu_s: float
    written_bytes: int
    commit_s: HistogramValues
    fsync_s: HistogramValues
    lag_s: HistogramValues

    @classmethod
    def read(cls, metrics: NodeMetrics, lag_s: HistogramValues) -> Counters:
        clocks_s = time.monotonic(), time.process_time()
        written_bytes = metrics.journal_written_bytes
        return cls(*clocks_s, written_bytes, metrics.commit_s, metrics.fsync_s, lag_s)


class _Sample(NamedTuple):
    commit_s: float  # this is 0 if the node had no commits
    vitals: Vitals
    round_trips_s: dict[frozenset[str], float]


class SlowCommits:
    """The recent samples of one node."""

    def __init__(self, node: str) -> None:
        self.vitals = Vitals()
        self._node = node
        self._leader = ""
        self._hanging: set[str] = set()  # the members whose disks hang
        self._counters: Counters | None = None
        self._samples: deque[_Sample] = deque(maxlen=_SAMPLES)

    def add(self, now: Counters, members: list[MemberStatus], leader: str) -> None:
        """Take a sample."""
        self._hanging = {
            member.node_id for member in members if member.peer_status.problem == DISK_HANGS
        }
        before, self._counters = self._counters, now
        if before is None or leader != self._leader:
            self._leader = leader
            self._samples.clear()  # another leader may have removed the cause
            return

        elapsed_s = now.time_s - before.time_s
        vitals = Vitals(
            _mean_s(before.lag_s, now.lag_s),
            _mean_s(before.fsync_s, now.fsync_s),
            (now.cpu_s - before.cpu_s) / elapsed_s,
            (now.written_bytes - before.written_bytes) / elapsed_s,
        )
        clocks = {member.node_id: member.peer_status.clocks_ms or {} for member in members}
        round_trips_s = {  # see `ritornello_cluster.clock`
            frozenset((first, second)): -(clocks[first][second] + clocks[second][first]) / SECOND_MS
            for first, second in combinations(clocks, 2)
            if second in clocks[first] and first in clocks[second]
        }
        commit_s = _typical_s(before.commit_s, now.commit_s)
        self._samples.append(_Sample(commit_s, vitals, round_trips_s))

        recent = [sample.vitals for sample in self._last(_CAUSE_SAMPLES)]
        self.vitals = Vitals(
            median_low(vitals.lag_s for vitals in recent),
            median_low([vitals.fsync_s for vitals in recent if vitals.fsync_s] or [0.0]),
            median_low(vitals.cpu_share for vitals in recent),
            median_low(vitals.bytes_per_s for vitals in recent),
        )

    def check(self, voters: Mapping[str, Vitals], voter_count: int) -> Found:
        """Report slow commits. `voters` has only the connected voters."""
        # A hanging disk helps no commit, and has no figures that would show that.
        voters = {name: vitals for name, vitals in voters.items() if name not in self._hanging}
        node = self._node
        leader = self._leader
        delays_s = self._delays_s(_SAMPLES)
        if len(delays_s) < _SAMPLES_MIN or node not in voters or leader not in voters:
            return
        delay_s = median_low(self._delays_s(_LATEST_SAMPLES) or [0.0])
        is_slow = min(delay_s, median_low(delays_s)) >= _SLOW_S
        if not is_slow or self.vitals.bytes_per_s > _BUSY_BYTES_PER_S:
            return

        majority = voter_count // 2 + 1
        cause, fix = self._explain(voters, leader, majority, delay_s)
        if not cause:
            return
        if successor := self._successor(voters, leader, majority, delay_s):
            fix = f"Transfer leadership: `ritornello transfer {successor}`. {fix}"
        elif node != leader:
            fix = f"Connect the clients of {node} to another node, such as {leader}. {fix}"
        writes = "Writes" if node == leader else f"Writes through {node}"
        text = f"{writes} take about {_duration(delay_s)}, {cause}"
        yield ClusterWarning("commits_slow", "warn", text, fix, node)

    def _last(self, count: int) -> list[_Sample]:
        return list(self._samples)[-count:]

    def _delays_s(self, count: int) -> list[float]:
        # A request also waits for the event loop, before its commit begins.
        samples = self._last(count)
        return [sample.commit_s + sample.vitals.lag_s for sample in samples if sample.commit_s]

    def _explain(
        self, voters: Mapping[str, Vitals], leader: str, majority: int, delay_s: float
    ) -> tuple[str, str]:
        """The cause and its fix. Both are empty if load or another warning explains the delay."""
        node = self._node
        slow_disks = [voter for voter, vitals in voters.items() if vitals.fsync_s > _FSYNC_S]
        spare_count = len(voters) - majority  # how many slow voters a commit need not wait for

        # A node that lags also reads its messages late, so check that before the links.
        if lagging := self._find_lagging(voters, spare_count, delay_s):
            starved = [voter for voter in lagging if voters[voter].cpu_share < _BUSY_CPU_SHARE]
            if not starved or (node != leader and starved != [node]):
                return "", ""
            lag = _duration(max(voters[voter].lag_s for voter in starved))
            return (
                f"probably for lack of CPU time at {' and '.join(starved)} (event-loop lag: {lag})",
                "Check the slow node's CPU limit, swapping, and what else runs on its machine.",
            )

        if node == leader and len(slow_disks) > spare_count and majority > 1:
            return (
                f"probably because each needs a slow disk ({', '.join(slow_disks)})",
                "Another leader would not help. See the warnings about these disks.",
            )

        slow_links = self._find_slow_links(voters, delay_s)
        if len(slow_links) > (spare_count if node == leader else 0):
            round_trip = _duration(min(self._round_trip_s(node, voter) for voter in slow_links))
            link = f"from {node} to {' and '.join(slow_links)}"
            return (
                f"probably because the network {link} is slow (round trip: {round_trip})",
                "Check that network's latency, packet loss and bandwidth.",
            )

        if slow_disks or self.vitals.bytes_per_s > _LIGHT_BYTES_PER_S:
            return "", ""
        return (
            "although no CPU, disk or link is slow all the time",
            "Look for packet loss, and for peaks in each node's fsync time and event-loop lag.",
        )

    def _find_lagging(
        self, voters: Mapping[str, Vitals], spare_count: int, delay_s: float
    ) -> list[str]:
        """The voters whose event loops delay this node's commits."""
        lag_min_s = max(_LAG_S, min(delay_s / 3, _SLOW_S))  # less would not explain the delay
        lagging = [voter for voter, vitals in voters.items() if vitals.lag_s > lag_min_s]
        if len(lagging) > spare_count:
            return lagging
        return [voter for voter in lagging if voter in {self._node, self._leader}]

    def _find_slow_links(self, voters: Mapping[str, Vitals], delay_s: float) -> list[str]:
        """The peers that this node's commits use, and whose round trip would explain the delay."""
        node = self._node
        leader = self._leader
        peers = [voter for voter in voters if voter != node] if node == leader else [leader]
        slow_links = []
        for peer in peers:
            # Under load, a message also waits for several turns of the event loops at both ends.
            queued_s = 3 * (voters[node].lag_s + voters[peer].lag_s)
            if self._round_trip_s(node, peer, 0.0) - queued_s > delay_s / 3:
                slow_links.append(peer)
        return slow_links

    def _successor(
        self, voters: Mapping[str, Vitals], leader: str, majority: int, delay_s: float
    ) -> str:
        """The best voter whose leadership would remove a known cause, or an empty string."""
        healthy = [
            voter
            for voter, vitals in voters.items()
            if vitals.lag_s <= _LAG_S and vitals.fsync_s <= _FSYNC_S
        ]
        # For one follower's sake, do not move the slow link to another.
        needed = majority if self._node == leader else len(voters)
        if len(healthy) < needed:
            return ""

        reach_s = {
            voter: sorted(self._round_trip_s(voter, peer) for peer in healthy)[needed - 1]
            for voter in healthy
        }
        best = min(healthy, key=reach_s.__getitem__)
        return best if reach_s[best] < delay_s / 3 < reach_s.get(leader, inf) else ""

    def _round_trip_s(self, first: str, second: str, unknown_s: float = inf) -> float:
        if first == second:
            return 0.0
        pair = frozenset((first, second))
        samples = self._last(_CAUSE_SAMPLES)
        return median_low(sample.round_trips_s.get(pair, unknown_s) for sample in samples)


def _mean_s(before: HistogramValues, now: HistogramValues) -> float:
    return (now.total - before.total) / max(now.count - before.count, 1)


def _typical_s(before: HistogramValues, now: HistogramValues) -> float:
    """The mean, unless slow commits fill much of the time: many quick ones would hide them."""
    counts = [new - old for old, new in zip(before.buckets, now.buckets, strict=True)]
    lower_bounds_s = zip(now.bounds, counts[1:], strict=True)
    slow_s = sum(bound_s * count for bound_s, count in lower_bounds_s if bound_s >= _SLOW_S)
    is_much = 3 * slow_s > now.total - before.total
    return max(_mean_s(before, now), _SLOW_S if is_much else 0.0)


def _duration(duration_s: float) -> str:
    return duration(round(duration_s * SECOND_MS, -1))
