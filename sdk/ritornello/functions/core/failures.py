"""Counts the failures of a run in the history of its session."""

from ritornello.models import Cause, Policy

PAUSES = frozenset(("requested", "parked"))  # causes in the history that end a series of failures
SLEEPS = "it sleeps"  # the reason of a run that waits; none if a message can wake it


def failures_in_a_row(
    history: tuple[Cause, ...], attempts: int, noted: tuple[int, int] | None = None
) -> int:
    """Count the failures in a row, including the current attempt.

    A run that waits again has made no progress. So its journal has `noted` the earlier failures.
    """
    times = 1
    for one in reversed(history):
        if noted and one.cause == "requested" and one.reason in {SLEEPS, ""}:
            before, attempt = noted
            # If the worker has died after the note, the history has the earlier failures too.
            return before + min(times, max(attempts - attempt, 0) + 1)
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
