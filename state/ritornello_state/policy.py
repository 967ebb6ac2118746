"""The policy of a theme: retries, leases, and limits for the number of sessions.

The jitter of the backoff is derived from the session's id and attempt. So all nodes compute the
same delay, but sessions that failed together are not all due together. It is added after the cap,
so sessions at the maximum delay spread out too.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from ritornello_state.levels import LEVEL, LEVEL_15
from ritornello_state.limits import DAY_MS, HOUR_MS, LIMIT_RANGES, SECOND_MS, Range, bounded, ranges

_MASK = 2**64 - 1
_REPEAT_MAX_MS = LIMIT_RANGES["repeat_after_ms"].default
_REPEAT_MS = 10 * SECOND_MS
_MINUTE_US = 60_000_000
_BURST_US = 250_000  # a few times the interval between Ticks
_TICK_US = 100_000  # the usual interval between Ticks


class Backoff(IntEnum):
    """How the delay grows with the number of attempts."""

    FIXED = 0
    EXPONENTIAL = 1


class History(IntEnum):
    """What the history keeps of a theme's ended sessions."""

    OFF = 0
    SUMMARY = 1  # no details
    KEEP = 2  # details for as long as a result is kept
    FULL = 3  # details for as long as the summary
    MINIMAL = 4  # like SUMMARY; in stored declarations from level 9 on, and not for a policy


@dataclass(frozen=True, slots=True)
class Policy:
    """The settings of a theme. A limit of 0 means no limit.

    They are stored in this order, so a new one comes last, and its default is 0.
    """

    repeat_ms: int = bounded(
        _REPEAT_MS, 0, _REPEAT_MAX_MS, "Retry delay, for a Store without repeat_after_ms."
    )
    backoff: int = bounded(
        int(Backoff.FIXED),
        0,
        int(max(Backoff)),
        "0: fixed delay; 1: exponential backoff, which doubles with each attempt.",
    )
    repeat_cap_ms: int = bounded(
        HOUR_MS, 1, _REPEAT_MAX_MS, "Maximum delay with exponential backoff, before jitter."
    )
    jitter_permille: int = bounded(
        100, 0, 1000, "Random variation of the delay, up or down, to spread out retries."
    )
    lease_ms: int = bounded(
        30 * SECOND_MS,
        100,
        DAY_MS,
        "Visibility timeout: how long a lease lasts without a heartbeat.",
    )
    progress_ms: int = bounded(
        0, 0, 30 * DAY_MS, "Time limit without Append, Replace or Touch; 0: no limit."
    )
    max_attempts: int = bounded(
        0,
        0,
        1000,
        "Consecutive failures after which a session is parked (dead-lettered); 0: never.",
    )
    max_active: int = bounded(0, 0, 2**31 - 1, "Maximum active sessions; 0: no limit.")
    max_sessions: int = bounded(
        0, 0, 2**31 - 1, "Maximum sessions in the theme that are not done; 0: no limit."
    )
    max_active_per_group: int = bounded(
        0, 0, 2**31 - 1, "Maximum active sessions per group; 0: no limit.", since=4
    )
    max_starts_per_minute: int = bounded(
        0,
        0,
        1_000_000,
        "Rate limit: sessions that Acquire delivers per minute; 0: no limit.",
        since=4,
    )
    in_order: int = bounded(
        0,
        0,
        1,
        "1: FIFO per group. Its sessions are processed one at a time, in creation order.",
        since=6,
    )
    # The value is 0, or a `History` plus 1.
    history: int = bounded(
        0,
        0,
        4,
        "What the history keeps of ended sessions; auto: what the function declares.",
        since=7,
    )
    take_turns: int = bounded(
        0, 0, 1, "1: fair scheduling, so that no group waits behind another.", since=9
    )
    keep_parked_ms: int = bounded(
        0,
        0,
        _REPEAT_MAX_MS,
        "How long a session stays parked before it is removed; 0: no limit.",
        since=9,
    )
    max_starts_per_minute_per_group: int = bounded(
        0,
        0,
        1_000_000,
        "Rate limit per group: its sessions that Acquire delivers per minute; 0: no limit.",
        since=LEVEL_15,
    )

    def delay_ms(self, session_id: int, attempts: int, level: int = LEVEL) -> int:
        """The delay until a session is due again after `attempts` attempts."""
        delay_ms = self.repeat_ms
        if self.backoff == Backoff.EXPONENTIAL:
            cap_ms = self.repeat_cap_ms
            # The cap may shorten the default first delay, but not one that the user has set.
            if level >= LEVEL_15 and delay_ms != _REPEAT_MS:
                cap_ms = max(cap_ms, delay_ms)
            # Every possible `repeat_cap_ms` is below 2**42 ms, so a larger shift is not needed.
            delay_ms = min(delay_ms << min(max(attempts - 1, 0), 42), cap_ms)
        if self.jitter_permille:
            spread_ms = delay_ms * self.jitter_permille // 1000
            delay_ms += _mix(session_id, attempts) % (2 * spread_ms + 1) - spread_ms
        return min(delay_ms, _REPEAT_MAX_MS)


class Defaults(NamedTuple):
    """The settings that workers have declared for a theme. Both fields are sorted by name."""

    settings: tuple[tuple[str, int], ...]  # not empty
    # The settings that an operator has set. New defaults do not change these settings, even
    # if the operator chose the same value as the old default.
    manual: tuple[str, ...]


POLICY_RANGES = ranges(Policy)
DEFAULT_POLICY = Policy()
# The default policy of themes with a name, such as the themes of durable functions.
NAMED_POLICY = Policy(backoff=int(Backoff.EXPONENTIAL))


def ranges_at(level: int) -> dict[str, Range]:
    """The settings of a policy that a cluster of this level has."""
    return {name: allowed for name, allowed in POLICY_RANGES.items() if allowed.since <= level}


def interval_us(per_minute: int) -> int:
    """The time between two starts under a rate limit, rounded up to stay within the limit."""
    return -(-_MINUTE_US // per_minute)


def burst_us(per_minute: int, level: int) -> int:
    """How far starts may be ahead of their pace. Needed because time moves in Ticks.

    With at most one Tick, no second exceeds its share by more than a tenth, plus one start.
    """
    ahead_us = max(_BURST_US - interval_us(per_minute), 0)
    return min(ahead_us, _TICK_US) if level >= LEVEL_15 else ahead_us


def starts_at_once(per_minute: int) -> int:
    """An upper bound for the starts that a rate limit allows between two Ticks, at any level."""
    return max(_BURST_US // interval_us(per_minute), 1)


def _mix(session_id: int, attempts: int) -> int:
    """Hash two numbers to 64 bits (the finalizer of SplitMix64: Steele et al., 2014)."""
    mixed = (session_id + attempts * 0x9E3779B97F4A7C15) & _MASK
    mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _MASK
    return mixed ^ (mixed >> 31)
