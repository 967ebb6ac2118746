"""`commits_slow` names the cause of slow writes, and advises a transfer only if it helps."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import pytest

from ritornello_api.telemetry.counters import LAG_BUCKETS_S
from ritornello_api.warnings.rules import ClusterWarning
from ritornello_api.warnings.slow_commits import Counters, SlowCommits, Vitals
from ritornello_cluster.availability import DISK_HANGS
from ritornello_cluster.histogram import Histogram
from ritornello_cluster.metrics import FSYNC_BUCKETS_S, LATENCY_BUCKETS_S
from ritornello_cluster.peer_status import PeerStatus
from tests.api.warnings.listing import member

HEALTHY = Vitals(lag_s=0.001, fsync_s=0.003, cpu_share=0.02)
THROTTLED = Vitals(lag_s=0.35, fsync_s=0.003, cpu_share=0.1)
BUSY = Vitals(lag_s=0.2, fsync_s=0.02, cpu_share=0.9, bytes_per_s=1e6)
BUSY_ON_SHARED_CORES = Vitals(lag_s=0.11, cpu_share=0.15, bytes_per_s=2e5)
SLOW_DISK = Vitals(fsync_s=0.5)
QUICK = (0.005,)


@dataclass(frozen=True)
class Conditions:
    """What one of the voters a, b and c measures in each sample."""

    commits_s: Sequence[float] = QUICK
    vitals: Mapping[str, Vitals] = field(default_factory=dict)
    round_trips_ms: Mapping[str, int] = field(default_factory=dict)  # by pair, such as "ab"
    leader: str = "a"
    hanging: str = ""  # the voter whose disk hangs


class Observer:
    """A node with a virtual clock."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._commits = SlowCommits(node)
        self._histograms = [
            Histogram(bounds) for bounds in (LATENCY_BUCKETS_S, FSYNC_BUCKETS_S, LAG_BUCKETS_S)
        ]
        self._time_s = self._cpu_s = 0.0
        self._written_bytes = 0

    def run(self, conditions: Conditions, seconds: int = 40) -> list[ClusterWarning]:
        """Returns the warnings of all samples."""
        voters = dict.fromkeys("abc", HEALTHY) | dict(conditions.vitals)
        own = voters[self._node]
        members = []
        for name in voters:
            clocks_ms = {
                peer: -conditions.round_trips_ms.get("".join(sorted(name + peer)), 2) // 2
                for peer in voters.keys() - {name}
            }
            problem = DISK_HANGS if name == conditions.hanging else ""
            status = PeerStatus(problem=problem, clocks_ms=clocks_ms)
            members.append(member(name, peer_status=status))

        found: list[ClusterWarning] = []
        commit_s, fsync_s, lag_s = self._histograms
        for _ in range(seconds // 2):
            for duration_s in conditions.commits_s:
                commit_s.observe(duration_s)
            fsync_s.observe(own.fsync_s)
            lag_s.observe(own.lag_s)
            self._time_s += 2
            self._cpu_s += 2 * own.cpu_share
            self._written_bytes += int(2 * own.bytes_per_s)

            values = (histogram.values() for histogram in self._histograms)
            counters = Counters(self._time_s, self._cpu_s, self._written_bytes, *values)
            self._commits.add(counters, members, conditions.leader)
            found += self._commits.check(voters | {self._node: self._commits.vitals}, 3)
        return found


SLOW_LINK = Conditions((0.6,), round_trips_ms={"ab": 600})
SLOW_LINKS = Conditions((0.3,), round_trips_ms={"ab": 300, "ac": 300})
ALL_PAIRS = ("ab", "ac", "bc")


@pytest.mark.parametrize(
    ("node", "conditions", "cause", "advice"),
    [
        ("a", Conditions(vitals={"a": THROTTLED}), "CPU time at a (", "transfer b`"),
        ("a", Conditions(vitals={"a": THROTTLED, "b": SLOW_DISK}), "CPU time at a (", "Check"),
        ("b", Conditions(vitals={"b": THROTTLED}), "CPU time at b (", "the clients of b"),
        (
            "a",
            Conditions((0.4, *QUICK * 10), {"b": THROTTLED, "c": THROTTLED}),
            "CPU time at b and c",
            "Check",
        ),
        ("a", SLOW_LINKS, "from a to b and c is slow (round trip: 300 ms)", "transfer b`"),
        ("a", Conditions((0.3,), {}, dict.fromkeys(ALL_PAIRS, 300)), "network", "Check"),
        ("b", SLOW_LINK, "through b take about 600 ms", "transfer c`"),
        ("b", Conditions((0.6,), {}, {"ab": 600, "bc": 600}), "from b to a", "the clients of b"),
        (
            "a",
            Conditions((0.5,), {"b": SLOW_DISK, "c": SLOW_DISK}),
            "disk (b, c)",
            "would not help",
        ),
        ("a", Conditions((0.5,), {"b": SLOW_DISK}, hanging="c"), "disk (b)", "would not help"),
        ("a", Conditions((0.5,)), "no CPU, disk or link", "Look for packet loss"),
    ],
)
def test_the_warning_names_the_cause_and_what_helps(
    node: str, conditions: Conditions, cause: str, advice: str
) -> None:
    warning = Observer(node).run(conditions)[-1]
    assert (warning.code, warning.node) == ("commits_slow", node)
    assert cause in warning.text
    assert advice in warning.help
    assert ("transfer" in warning.help) == ("transfer" in advice)


@pytest.mark.parametrize(
    ("node", "conditions"),
    [
        ("a", Conditions((), {"a": THROTTLED})),  # idle
        ("b", Conditions((0.13, 0.19), round_trips_ms=dict.fromkeys(ALL_PAIRS, 60))),  # regions
        ("a", Conditions((0.5,), {"a": BUSY})),
        ("b", Conditions((0.5,), {"b": BUSY_ON_SHARED_CORES}, {"ab": 300})),
        ("b", Conditions((0.5,), {"a": BUSY}, {"ab": 300})),
        ("a", Conditions((0.5,), {"a": Vitals(bytes_per_s=5e7)}, SLOW_LINKS.round_trips_ms)),
        ("a", Conditions(round_trips_ms=SLOW_LINK.round_trips_ms)),  # only b's clients wait
        ("b", Conditions((0.4,), {"a": THROTTLED})),  # the leader reports it
        ("b", Conditions((0.5,), {"b": SLOW_DISK})),  # `disk_slow` reports it
    ],
)
def test_there_is_no_warning_for_load_distance_or_what_another_warning_says(
    node: str, conditions: Conditions
) -> None:
    assert Observer(node).run(conditions) == []


def test_a_stall_causes_no_warning() -> None:
    observer = Observer("a")
    stall = Conditions((3.0,), {"a": Vitals(lag_s=3.0)})
    for _ in range(2):  # also right after a start
        assert observer.run(stall, 8) + observer.run(Conditions()) == []


@pytest.mark.parametrize(
    ("after", "seconds"),
    [(Conditions(), 6), (Conditions(()), 10), (Conditions(leader="c"), 0)],
)
def test_the_warning_ends_with_its_cause(after: Conditions, seconds: int) -> None:
    observer = Observer("b")
    found = observer.run(Conditions()) + observer.run(SLOW_LINK) + observer.run(after, seconds)
    assert {"network" in warning.text for warning in found} == {True}  # from first to last
    assert observer.run(after) == []
