"""The delays and gray failures that the simulation and the real processes have in common."""

from typing import NamedTuple

NODES = range(3)
ROLES = ("Leader", "Follower 1", "Follower 2")  # a node keeps its name after an election
LEADER, FOLLOWER_1, FOLLOWER_2 = NODES

HANG_S = 3_600.0  # a fsync that takes longer than any fault lasts
STOPPED_S = 0.4
RUNNING_S = 0.05


class Delays(NamedTuple):
    round_trip_s: float  # between nodes; clients are not delayed
    fsync_s: float


ZONES = Delays(0.0015, 0.003)


class Fault(NamedTuple):
    """A gray failure. Nodes are named by their index in `ROLES`."""

    name: str
    text: str
    disk: int | None = None  # the node whose fsync takes `delay_s`
    links: tuple[int, ...] = ()  # the followers whose round trip to the leader takes `delay_s`
    delay_s: float = 0.0
    stops_leader: bool = False
    client_at: int = LEADER  # where the client with all addresses begins

    @property
    def has_hanging_disk(self) -> bool:
        return self.delay_s == HANG_S

    @property
    def has_slow_disk(self) -> bool:
        return self.disk is not None and not self.has_hanging_disk


HEALTHY = Fault("healthy", "None")
FAULTS = (
    Fault("leader-slow", "Leader's fsync takes 0.5 s", disk=LEADER, delay_s=0.5),
    Fault("follower-slow", "Follower 1's fsync takes 0.5 s", disk=FOLLOWER_1, delay_s=0.5),
    Fault("leader-hangs", "Leader's disk hangs", disk=LEADER, delay_s=HANG_S),
    Fault("follower-hangs", "Follower 1's disk hangs", disk=FOLLOWER_1, delay_s=HANG_S),
    Fault(
        "own-follower-hangs",
        "Follower 1's disk hangs, with the client there",
        disk=FOLLOWER_1,
        delay_s=HANG_S,
        client_at=FOLLOWER_1,
    ),
    Fault("link", "Leader to follower 1 has R = 0.6 s", links=(FOLLOWER_1,), delay_s=0.6),
    Fault(
        "links",
        "Both of the leader's links have R = 0.3 s",
        links=(FOLLOWER_1, FOLLOWER_2),
        delay_s=0.3,
    ),
    Fault("stopped", "Leader stopped for 400 of each 450 ms", stops_leader=True),
)


def milliseconds(time_s: float) -> str:
    """A latency for a table. A write that failed has an infinite one."""
    if time_s == float("inf"):
        return "fails"
    return f"{time_s * 1000:,.{1 if time_s < 0.1 else 0}f} ms"
