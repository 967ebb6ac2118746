"""Counts and names the failures of a run, from the history of its session."""

import re
from collections.abc import Iterable, Sequence
from itertools import takewhile

from .records import (
    CONTINUES_LATER,
    RESTARTS,
    SLEEPS,
    UNSTARTED,
    WAITS_FOR_KEY,
    Record,
    count_in,
    error_in,
    is_hand_back,
)
from .sessions import Cause

PAUSES = frozenset(("requested", "parked"))  # causes that end a series of failures
LOST = frozenset(("stale", "disconnected"))
FAILURES = LOST | {"failed"}
LOSS = "the loss of its worker"
BY_HAND = "parked by hand"  # the reason with which the CLI and the console park a session

_TIMEOUT = re.compile("(the step .+ was )?not done within")
# The reasons with which `ritornello run` stores the runs of a dead worker
_DEATHS = ("the worker was killed", "the worker exited", "the worker's process", "its lease has")
_BUILTIN_REASON = re.compile(
    f"|{RESTARTS}|{SLEEPS}|{LOSS}|its worker is stopping|it was cancelled|killed by its test"
    f"|{WAITS_FOR_KEY}|it continues later|it has paused its group|it has another message to receive"
    "|it waits for its next scheduled time|it missed its time|its result could not be stored yet"
    "|not done within [0-9.]+ s|it has not ended within its deadline of [0-9.]+[smhd]"
)


def is_builtin_reason(reason: str) -> bool:
    """Whether a reason has a fixed wording, and so contains no data of a user."""
    return _BUILTIN_REASON.fullmatch(reason) is not None or is_hand_back(reason)


def is_timeout(reason: str) -> bool:
    """Whether an attempt that has failed with this reason was over a time limit."""
    return _TIMEOUT.match(reason) is not None


def is_death(cause: str, reason: str) -> bool:
    """Whether an attempt that has ended like this has lost its worker."""
    return cause in LOST or (cause == "failed" and reason.startswith(_DEATHS))


def is_by_hand(cause: str, reason: str) -> bool:
    """Whether a person has parked the session, which is no failure."""
    return cause == "parked" and reason.startswith(BY_HAND)


def shown_length(ends: Sequence[tuple[str, str]]) -> int:
    """How many of a history's causes and reasons count for lists, filters and counts.

    These use the last entry. Parking by hand is left out if it would hide a failure.
    """
    if not ends or not is_by_hand(*ends[-1]):
        return len(ends)

    # Find the last attempt that was neither interrupted nor parked by hand.
    for length, (cause, reason) in reversed([*enumerate(ends, 1)]):
        is_interruption = cause == "shutdown" and not reason.startswith(CONTINUES_LATER)
        if not is_interruption and not is_by_hand(cause, reason):
            return length if cause in FAILURES or cause == "parked" else len(ends)
    return len(ends)


def is_unstarted(end: Cause) -> bool:
    """Whether a delivery was undone before any work had begun."""
    return end.cause == "shutdown" and end.reason.startswith(UNSTARTED)


def is_suspension(end: Cause) -> bool:
    """Whether a worker has stored a run that sleeps or waits."""
    return end.cause == "requested" and end.reason in {SLEEPS, ""}


def failures_in_a_row(
    history: Sequence[Cause], attempts: int, noted: tuple[int, int] | None = None
) -> int:
    """Count the failures in a row, including the current attempt.

    A run that waits again has made no progress. So its journal has `noted` the earlier failures.
    """
    times = 1
    for entry in reversed(history):
        if noted and is_suspension(entry):
            before, attempt = noted
            # If the worker has died after the note, the history has the earlier failures too.
            return before + min(times, max(attempts - attempt, 0) + 1)
        if entry.cause in PAUSES:
            return times
        if entry.cause != "shutdown":
            times += entry.times
    return attempts  # the history may be truncated, so count all attempts


def is_parked_afterwards(history: Sequence[Cause]) -> bool:
    """Whether the last entry has parked a run for its earlier failures, without an attempt.

    A worker that dies or hangs cannot park its run, so the next one does. Its reason then counts
    no more failures than the history already has.
    """
    if not history or history[-1].cause != "parked":
        return False
    count = count_in(history[-1].reason)
    return count is not None and count <= failures_since_pause(history[:-1])


def failures_since_pause(history: Sequence[Cause]) -> int:
    """Count the failures at the end of a history."""
    latest = takewhile(lambda entry: entry.cause not in PAUSES, reversed(history))
    return sum(entry.times for entry in latest if entry.cause in FAILURES)


def all_failures(causes: Sequence[Cause]) -> int:
    """Count all failed attempts, including those that have parked the run."""
    count = 0
    for end, entry in enumerate(causes, 1):
        if is_by_hand(entry.cause, entry.reason):
            continue
        has_parked = entry.cause == "parked" and not is_parked_afterwards(causes[:end])
        if entry.cause in FAILURES or has_parked:
            count += entry.times
    return count


def failures_since_progress(causes: Sequence[Cause]) -> int:
    """Count the failures since the run last got on. Unparking it is no progress."""
    latest = [*takewhile(lambda entry: entry.cause != "requested", reversed(causes))]
    return all_failures(latest[::-1])


def last_failure_ms(causes: Sequence[Cause], error: str) -> int:
    """When an attempt last ended with this error; 0 if the history does not say."""
    for entry in reversed(causes):
        reason = error_in(entry.reason)  # the cluster may have shortened it
        if entry.cause in {"failed", "parked"} and reason and error.startswith(reason):
            return entry.last_ms
    return 0


def last_round(history: Iterable[Cause], planned_ms: int | None) -> tuple[int, list[Cause]]:
    """The earliest time at which the last round can have begun, and the history of that round."""
    begun_ms = planned_ms or 0
    causes = list[Cause]()
    for entry in history:
        if (entry.cause, entry.reason) == ("requested", RESTARTS):
            begun_ms = max(begun_ms, entry.last_ms)
            causes = []
        elif entry.last_ms >= (planned_ms or 0):
            causes.append(entry)
    return begun_ms, causes


def last_failure(causes: Sequence[Cause], note: Record | None) -> tuple[str, Record | None]:
    """The last error of a round. Also returns the last note of trouble, if it has that error."""
    last = next((entry for entry in reversed(causes) if entry.cause != "shutdown"), None)
    if last is not None and last.cause in LOST:
        return LOSS, None
    reason = last.reason if last is not None and last.cause == "failed" else ""
    # A note that does not begin with the reason belongs to an earlier failure.
    if note is not None and note.trouble is not None and note.trouble.error.startswith(reason):
        return note.trouble.error, note
    return next((entry.reason for entry in reversed(causes) if entry.cause == "failed"), ""), None


def last_error(causes: Sequence[Cause], note: Record | None) -> str:
    """The error to remember of a round that has ended. An exception says more than a loss."""
    if note is not None and note.trouble is not None:
        return note.trouble.error
    last = next((entry for entry in reversed(causes) if all_failures([entry])), None)
    return "" if last is None else last.reason or LOSS * (last.cause in LOST)
