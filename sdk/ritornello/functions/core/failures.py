"""Counts the failures of a run in the history of its session."""

from ritornello.models import Cause, Policy

PAUSES = frozenset(("requested", "parked"))  # causes in the history that end a series of failures


def failures_in_a_row(history: tuple[Cause, ...], attempts: int) -> int:
    """Count the failures in a row, including the current attempt."""
    times = 1
    for one in reversed(history):
        if one.cause in PAUSES:
            return times
        if one.cause != "shutdown":
            times += one.times
    return attempts  # the history may be truncated, so count all attempts


def longest_pause_ms(policy: Policy, failures: int) -> int:
    """The longest time until a run is retried after this many failures in a row."""
    pause_ms = policy.repeat_ms
    if policy.backoff == "exponential":
        pause_ms = min(pause_ms << min(failures - 1, 64), policy.repeat_cap_ms)
    return pause_ms + pause_ms * policy.jitter_permille // 1000
