"""Explains a stall that `stalls` has found. To add a cause, add a case to `_explain`."""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import UNSET

from ritornello_api.node.gateway import FAILURES, NAMED, Gateway, ThemeView
from ritornello_api.node.readonly import Session
from ritornello_api.schemas.identifiers import session_text
from ritornello_api.warnings.rules import (
    BEFORE_REASON,
    ClusterWarning,
    duration,
    many,
    overflow_advice,
)
from ritornello_runs.lines import one_line
from ritornello_runs.records import CONTINUES_LATER
from ritornello_state import Cause, Phase
from ritornello_state.limits import MINUTE_MS
from ritornello_state.operations import SHUTDOWNS
from ritornello_state.records import HistoryEntry

STALLED_MS = 15 * MINUTE_MS  # time without progress from which work counts as stalled

# The reasons with which workers stop a handler that has begun. Other shutdowns may be hand-backs.
_INTERRUPTED = frozenset(("the worker or task was stopped", "its machine was suspended"))


class Stall(NamedTuple):
    """Work that stands still. It has no session if the theme's sessions are not delivered."""

    since_ms: int
    session_id: int = 0
    setbacks: Sequence[HistoryEntry] = ()
    is_blocking: bool = False  # messages or other sessions wait for the session
    silent_ms: int = 0  # how long its holder has reported no progress; 0 if it is not active


def interruptions_in(setbacks: Sequence[HistoryEntry]) -> int:
    """How often a handler was stopped after it had begun."""
    return sum(
        entry.times
        for entry in setbacks
        if entry.cause == Cause.SHUTDOWN and entry.reason in _INTERRUPTED
    )


def is_later(entry: HistoryEntry) -> bool:
    """Whether a handler has ended an attempt with `Later`."""
    return entry.cause in SHUTDOWNS and entry.reason.startswith(CONTINUES_LATER)


def warning_of(gateway: Gateway, theme: int, stall: Stall, *, is_full: bool) -> ClusterWarning:
    """The warning about a stalled theme. `is_full`: all its workers are full."""
    view = gateway.theme(theme)
    name = view.name or str(theme)
    cause, advice = _explain(gateway, view, stall, is_full=is_full)
    return ClusterWarning(
        "theme_stalled",
        "bad",
        f"Work of {name} has stalled for {duration(gateway.time_ms - stall.since_ms)}: {cause}",
        advice,
        theme=name,
        since_ms=stall.since_ms,
        session=session_text(stall.session_id) if stall.session_id else UNSET,
    )


def _explain(gateway: Gateway, view: ThemeView, stall: Stall, *, is_full: bool) -> tuple[str, str]:
    """The cause of a stall, and advice."""
    name = view.name or str(view.theme)
    noun = "run" if gateway.is_declared(view.theme) else "session"
    session = gateway.open_session(stall.session_id)
    if view.overflows and (session is None or session.phase is Phase.READY):
        return "its results overfill the cluster, so it gets no deliveries", overflow_advice(name)
    if session is None:  # nothing is delivered
        due = f"{many(view.ready, noun)} due"
        if is_full:
            return f"{due}, and all its workers are full", "Add workers, or see what fills them."
        advice = "Start a worker for it. If one runs, it may be busy with another theme, or hang."
        return f"{due}, and no worker is processing any", advice

    session_id = session_text(session.session_id)
    subject = f"{noun} {session_id}"
    if stall.is_blocking:
        subject += ", which other work waits for,"
    show = f"`ritornello {noun}s show {session_id}`"

    if session.phase is Phase.PARKED:
        return f"{subject} is parked", f"{show} says why. Unpark or remove it."
    if stall.silent_ms >= STALLED_MS or not stall.setbacks:
        report = "split the step" if noun == "run" else "report progress with `touch`"
        advice = (
            f"If it hangs, restart that worker, and set a timeout. If it is long by design, "
            f"{report}, or allow a longer silence: `ritornello themes policy {name} "
            "progress_ms=2h`. Attempts that are silent for longer then fail."
        )
        return f"{subject} makes no progress at {_holder_of(gateway, session)}", advice
    return _explain_setbacks(stall, noun, subject, show)


def _explain_setbacks(stall: Stall, noun: str, subject: str, show: str) -> tuple[str, str]:
    """Explain a session whose attempts keep ending without a verdict."""
    interruptions = interruptions_in(stall.setbacks)
    failures = sum(entry.times for entry in stall.setbacks if entry.cause in FAILURES)
    if interruptions > failures:
        pause = "let the function sleep" if noun == "run" else "return `Store(0)`"
        advice = (
            "Find out what keeps stopping its workers, such as a memory limit. If the work is long "
            f"by design, raise `--grace`, or {pause} after each part."
        )
        return f"{subject} was interrupted {many(interruptions, 'time')} in a row", advice

    laters = [entry for entry in stall.setbacks if is_later(entry)]
    postponements = sum(entry.times for entry in laters)
    if postponements > failures:
        cause = f"{subject} was postponed by its handler {many(postponements, 'time')}"
        advice = (
            "Its handler keeps raising `Later`. Check the service that it waits for, and its rate "
            "limit. If the handler polls by design, return `Store(after=...)` instead."
        )
        return f"{cause}{BEFORE_REASON}{one_line(laters[-1].reason[:300])}", advice

    last = next((one for one in stall.setbacks[::-1] if one.cause in FAILURES), stall.setbacks[-1])
    reason = one_line(last.reason[:300])
    ending = f"{BEFORE_REASON}{reason}" if reason else ""
    if failures:
        cause = f"{subject} has failed {many(failures, 'time')} in a row{ending}"
        return cause, f"{show} lists the errors. Fix the cause and bring it forward, or remove it."
    hand_backs = sum(entry.times for entry in stall.setbacks)
    cause = f"{subject} was handed back {many(hand_backs, 'time')} in a row{ending}"
    return cause, f"{show} says why. Check the logs of its workers."


def _holder_of(gateway: Gateway, session: Session) -> str:
    """The holder of a session, as exactly as the cluster knows it."""
    worker = gateway.worker_name(session)
    if worker is not UNSET:
        return f"the worker {one_line(worker)}"
    if session.consumer is None:
        return "an HTTP client without a consumer name"

    consumer_id = session.consumer.consumer_id
    name = one_line(consumer_id.removeprefix(NAMED).decode(errors="replace"))
    return f"the consumer {name}" if consumer_id.startswith(NAMED) else f"the connection {name}"
