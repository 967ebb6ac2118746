"""The leader's clock: the only source of the replicated time.

The clock starts from the median of the members' wall clocks, or from the replicated time if that is
later. Then the replicated time follows the time since the machine's boot, suspends included, as the
client's leases do. So time never goes back, and correcting a wall clock moves no deadline. If the
median stays ahead, the clock steps forward to the median. This happens if the machines started with
clocks that were behind. One wrong clock of three has no effect. With an even number of clocks, the
lower median counts, so that sessions do not fall due early.

Members send each other their wall clocks when they connect, and every `COMPARE_S`. All members get
all clocks, so that a new leader knows them at once.

A reading may queue for any time, behind entries or a snapshot, and then shows a clock as too slow.
The delay only holds back the replicated time, and is no clock skew. So members also tell each
other what they have read. A peer's reading of this node errs in the other direction: the true
difference is between the two, and they are a round trip apart.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from statistics import median_high, median_low

_log = logging.getLogger(__name__)

COMPARE_S = 2.0
_FRESH_S = 30.0  # older readings are ignored, because the clock may have been corrected since
_WRONG_MS = 2_000  # smaller differences are ignored, because readings arrive late


@dataclass(eq=False)
class Clock:
    """The replicated time, while this node is the leader."""

    node_id: str
    others: Callable[[], Collection[str]]  # the other members whose clocks are part of the median
    time: Callable[[], float]  # returns seconds; never goes back, and runs during a suspend
    wall_ms: Callable[[], int]
    period_ms: int  # the minimum time between two Ticks

    def __post_init__(self) -> None:
        self.steps = 0
        self.start_ms = 0  # the replicated time when this clock last started or stepped
        self._period_s = self.period_ms / 1000
        self._start_s = 0.0
        self._ticked_s = float("-inf")
        # Whether the replicated time was behind the median when last compared.
        self._is_behind = False
        # By peer: what the peer's wall clock showed (in ms) when `time` was 0,
        # and when the peer's clock was last read.
        self._readings: dict[str, tuple[float, float]] = {}
        # By peer: how far its clock is ahead at most.
        self._ahead_max_ms: dict[str, int] = {}

    def add_reading(self, peer: str, wall_ms: int) -> None:
        """Record another member's current wall clock."""
        now_s = self.time()
        self._readings[peer] = (wall_ms - now_s * 1000, now_s)

    def seen_ahead_ms(self) -> dict[str, int]:
        """How far each peer's clock is ahead of this node's, less the delay of its reading."""
        clocks = self._read(_FRESH_S)
        own_ms = clocks.pop(self.node_id)
        return {peer: wall_ms - own_ms for peer, wall_ms in clocks.items()}

    def add_report(self, peer: str, seen_ahead_ms: Mapping[str, int]) -> None:
        """Record a peer's `seen_ahead_ms`."""
        self._ahead_max_ms.pop(peer, None)
        if self.node_id in seen_ahead_ms:
            self._ahead_max_ms[peer] = -seen_ahead_ms[self.node_id]

    def _read(self, age_s: float = float("inf")) -> dict[str, int]:
        """The members' current wall clocks, computed from readings of the last `age_s` seconds."""
        now_s = self.time()
        clocks = {self.node_id: self.wall_ms()}
        for peer in self.others():
            ahead_ms, read_s = self._readings.get(peer, (0.0, float("-inf")))
            if read_s > float("-inf") and now_s - read_s <= age_s:
                clocks[peer] = int(ahead_ms + now_s * 1000)
        return clocks

    def offsets_ms(self) -> dict[str, int]:
        """How far each known wall clock is ahead of the median, as far as no delay explains it."""
        clocks = self._read(_FRESH_S)
        own_ms = clocks[self.node_id]
        for peer in clocks.keys() & self._ahead_max_ms.keys():
            # Of the times that the peer's clock may show, take the nearest to this node's.
            clocks[peer] = max(clocks[peer], own_ms + min(self._ahead_max_ms[peer], 0))
        median_ms = median_low(clocks.values())
        return {node_id: wall_ms - median_ms for node_id, wall_ms in clocks.items()}

    @property
    def offset_s(self) -> float:
        """How far this node's wall clock is ahead of the median."""
        return self.offsets_ms()[self.node_id] / 1000

    def start(self, replicated_ms: int) -> int:
        """Start as the new leader's clock. Returns how far the replicated time jumps, in ms."""
        clocks = self._read()
        # A new cluster has no sessions that could be due too soon. So if there are two middle
        # clocks, use the later one, because the earlier one may show 1970.
        median_ms = (median_low if replicated_ms else median_high)(clocks.values())
        off_ms = clocks[self.node_id] - median_ms
        if abs(off_ms) > _WRONG_MS:
            _log.warning(
                "this node's clock is %.1f s off the median of all members' clocks; the cluster "
                "uses the median",
                off_ms / 1000,
            )

        self._is_behind = False
        self._set(max(replicated_ms, median_ms))
        return self.start_ms - replicated_ms if replicated_ms else 0

    def step(self) -> int:
        """Step to the median if it is ahead now, and was ahead in the previous call.

        Returns the size of the step in ms.
        """
        clocks = self._read(_FRESH_S)
        now_ms = self.now_ms
        is_majority = 2 * len(clocks) > 1 + len(self.others())
        step_ms = median_low(clocks.values()) - now_ms
        was_behind, self._is_behind = self._is_behind, is_majority and step_ms > _WRONG_MS
        if not (was_behind and self._is_behind):
            return 0

        self.steps += 1
        _log.warning(
            "the cluster's time steps forward by %.1f s, because most clocks are ahead: %s",
            step_ms / 1000,
            ", ".join(
                f"{node_id} by {(wall_ms - now_ms) / 1000:.1f} s"
                for node_id, wall_ms in clocks.items()
            ),
        )
        self._set(now_ms + step_ms)
        return step_ms

    def _set(self, now_ms: int) -> None:
        self.start_ms = now_ms
        self._start_s = self.time()
        self._ticked_s = float("-inf")

    @property
    def now_ms(self) -> int:
        """The current replicated time."""
        return self.start_ms + int((self.time() - self._start_s) * 1000)

    @property
    def is_late(self) -> bool:
        """Whether a new Tick is due."""
        return self.time() - self._ticked_s >= self._period_s

    def hurry(self) -> None:
        """Make the next Tick due now."""
        self._ticked_s = float("-inf")

    def next_tick_ms(self) -> int:
        """The replicated time for a Tick. Call this only when the Tick is sent."""
        self._ticked_s = self.time()
        return self.now_ms
