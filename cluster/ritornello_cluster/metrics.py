"""Metrics of a node, independent of any format: histograms, and all values at one moment.

Each module has plain integers as counters, and updates them once per batch, not per operation.
`Node.metrics` reads these counters on request.

There may be a million themes. So `survey` reads them a few at a time, and lets the event loop run
in between.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from heapq import nlargest
from time import perf_counter
from typing import NamedTuple

from ritornello_cluster.histogram import Histogram, HistogramValues  # noqa: F401 - its old place
from ritornello_state import StateMachine
from ritornello_state.parked_messages import UNRECEIVED
from ritornello_state.records import Theme
from ritornello_state.transitions import ACTIVE, DONE, PARKED, READY

# Upper bounds of buckets. One more bucket has all larger values. There are only a few buckets,
# because each one adds a line to every scrape.
LATENCY_BUCKETS_S = (
    0.000_1,
    0.000_25,
    0.000_5,
    0.001,
    0.002_5,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)
REQUEST_BUCKETS_S = (*LATENCY_BUCKETS_S[2:], 30.0, 60.0)  # the last two are for long polls
FSYNC_BUCKETS_S = (0.000_05, *LATENCY_BUCKETS_S[:-2])
# For long background work: checkpoints.
DURATION_BUCKETS_S = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
COUNT_BUCKETS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096)
SIZE_BUCKETS_BYTES = tuple(1 << shift for shift in range(7, 24, 2))  # 128 bytes to 8 MiB

_TURN_S = 0.002  # how long `survey` may read themes before it lets the event loop run


@dataclass(frozen=True, slots=True)
class PeerMetrics:
    """A node's metrics about another member."""

    is_connected: bool
    buffered_bytes: int  # bytes that wait to be sent to the peer
    match_index: int | None  # last index on the peer's disk; None unless this node leads


@dataclass(frozen=True, slots=True)
class NodeMetrics:
    """All metrics of one node: current values, and counters since its start."""

    # Consensus
    is_ready: bool
    is_leader: bool
    has_leader: bool
    term: int
    leader_changes: int
    elections: int
    stalls: int
    clock_steps: int
    clock_offset_s: float  # how far this node's wall clock is ahead of the median
    committed_index: int
    applied_index: int
    leader_commit_index: int  # the leader's commit index; never below `committed_index`
    log_bytes: int
    level: int  # the cluster's level, see `ritornello_state.members`
    members: Mapping[str, int]  # count by role
    standby_lag_s: Mapping[str, float]  # by standby; only on the leader

    # The double queue
    intake_operations: int
    intake_bytes: int
    intake_oldest_s: float
    unanswered_batches: int
    batches: int
    operations: int
    answered: int
    failed: Mapping[str, int]  # operations that failed in the queue, by error code
    reads: int
    resends: int
    commit_s: HistogramValues
    apply_s: HistogramValues
    batch_operations: HistogramValues
    batch_bytes: HistogramValues

    # The disk
    journal_bytes: int
    journal_segments: int
    journal_written_bytes: int
    journal_writes: int
    journal_frames: int
    journal_waiting: int
    journal_stalled_s: float
    has_spare_segment_error: bool
    fsync_s: HistogramValues
    checkpoint_index: int
    checkpoint_age_s: float
    checkpoint_s: HistogramValues
    snapshots_sent: int
    snapshots_installed: int

    # The state, and the reaper
    sessions: int
    state_bytes: int
    state_limit_bytes: int
    reaped: Mapping[str, int]  # sessions stored by the reaper, by cause

    # The network
    transport: Mapping[str, int]
    peers: Mapping[str, PeerMetrics]

    has_erased_data: bool = False  # see `scrubbing`


class ThemeMetrics(NamedTuple):
    theme: int
    stored: int
    ready: int
    active: int
    parked: int
    paused: bool
    oldest_due_s: float  # how long the oldest due session has waited; 0 if none is due


class Survey(NamedTuple):
    """Totals of all themes, and the busiest themes, ordered by theme number."""

    themes: int
    stored: int
    ready: int
    active: int
    parked: int
    done: int
    oldest_due_s: float  # the maximum of all themes that are not paused
    busiest: Sequence[ThemeMetrics]


async def survey(machine: StateMachine, now_ms: int, *, busiest: int) -> Survey:
    """Read all themes. The busiest have the most ready and active sessions.

    The values of different themes are from slightly different moments.
    """
    stored = ready = active = parked = done = oldest_ms = 0
    # Each row has the three values that rank a theme, then the theme and its oldest wait.
    best: list[tuple[int, int, int, Theme, int]] = []
    themes = [theme for theme in machine.themes() if theme.theme_id != UNRECEIVED]
    turn_s = perf_counter()
    for theme in themes:
        if perf_counter() > turn_s + _TURN_S:
            best = nlargest(busiest, best)  # ids are unique, so this never compares Theme objects
            await asyncio.sleep(0)
            turn_s = perf_counter()

        counts = theme.counts
        busy = counts[READY] + counts[ACTIVE]
        waiting = theme.stored + counts[PARKED]
        stored += theme.stored
        ready += counts[READY]
        active += counts[ACTIVE]
        parked += counts[PARKED]
        done += counts[DONE]

        since_ms = theme.oldest_due_ms
        due_ms = 0 if since_ms is None else max(now_ms - since_ms, 0)
        if due_ms > oldest_ms and not theme.paused:
            oldest_ms = due_ms
        best.append((busy, waiting, -theme.theme_id, theme, due_ms))

    best = nlargest(busiest, best)
    return Survey(
        len(themes),
        stored,
        ready,
        active,
        parked,
        done,
        oldest_ms / 1000,
        tuple(sorted(_theme_metrics(theme, due_ms) for *_, theme, due_ms in best)),
    )


def _theme_metrics(theme: Theme, oldest_due_ms: int) -> ThemeMetrics:
    counts = theme.counts
    return ThemeMetrics(
        theme.theme_id,
        theme.stored,
        counts[READY],
        counts[ACTIVE],
        counts[PARKED],
        theme.paused,
        oldest_due_ms / 1000,
    )
