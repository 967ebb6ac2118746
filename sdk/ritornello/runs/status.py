"""Says what an open run does, from its session and its journal."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from msgspec import UNSET

from .answers import NO_VALUE, OpenPhase, Run, RunMessage, Step
from .failures import (
    FAILURES,
    all_failures,
    failures_in_a_row,
    failures_since_progress,
    is_by_hand,
    is_unstarted,
    last_failure,
    last_failure_ms,
    last_round,
)
from .lines import one_line, utc
from .questions import belongs_to_question
from .records import (
    CANCEL,
    CANCELLED_BY,
    ENDED,
    ISOLATED,
    KEPT_APART,
    NO_RUN,
    Record,
    call_of,
    count_in,
    error_in,
    is_hand_back,
)
from .sessions import Cause, Message, Session
from .steps import Steps
from .timeline import Entry, Timeline
from .values import shown

_FOR_EVER_MS = 2 * 365 * 86_400_000  # a sleep takes a year at most
_WAITS_MAX = 20
_MESSAGES_MAX = 100
_WARNINGS_MAX = 20
_VALUES_BYTES = 1 << 20

# Clients look for these summaries.
WAITS_FOR_GROUP = "it waits for its group"
WAS_CANCELLED = "it was cancelled"


class OpenRun:
    """A run that has not ended."""

    def __init__(self, session: Session, timeline: Timeline) -> None:
        self.session = session
        self.timeline = timeline
        now_ms = session.updated_ms
        if session.phase == "ready":
            now_ms = max(now_ms, session.due_ms or 0)
        self.steps = Steps(session.id, session.messages or (), now_ms)

    @classmethod
    def of(cls, session: Session) -> OpenRun:
        """Read a session that is not done, in one piece. Raises TypeError if it is not a run."""
        chunks = session.chunks or ()
        call = call_of(chunks[0]) if chunks else None
        if call is None:
            raise TypeError(NO_RUN)
        timeline = Timeline(call)
        for _ in timeline.read(chunks):
            pass
        return cls(session, timeline)

    @property
    def phase(self) -> OpenPhase:
        session = self.session
        timeline = self.timeline
        if session.phase == "active":
            return "running"
        if session.phase in {"parked", "ready"}:
            return "parked" if session.phase == "parked" else "ready"

        # The session is stored. Its history and its journal say what the run waits for.
        if self._causes and is_hand_back(self._causes[-1].reason):
            return "ready"
        if session.history and session.history[-1].cause in FAILURES:
            return "failing"
        if timeline.awaits:
            return "waiting"
        if any(
            entry.last.sleep is None and not self.steps.is_over(entry) for entry in timeline.entries
        ):
            return "waiting"
        if timeline.entries or (session.history and timeline.call.at is None):
            return "waiting" if self._is_for_ever else "sleeping"
        return "planned"

    @property
    def _is_for_ever(self) -> bool:
        """Whether only a message or the end of another run wakes the run."""
        session = self.session
        has_waited = bool(session.history) and session.history[-1].cause == "requested"
        return has_waited and (session.due_ms or 0) - session.updated_ms > _FOR_EVER_MS

    @property
    def _causes(self) -> list[Cause]:
        return last_round(self.session.history, self.timeline.call.due_ms)[1]

    @property
    def has_failed(self) -> bool:
        """Whether the run has had a failure, even if it has recovered."""
        return self.timeline.trouble is not None or all_failures(self._causes) > 0

    @property
    def _failures(self) -> int:
        """The failures in a row, without the current attempt."""
        return max(self._failures_since_unpark, failures_since_progress(self._causes))

    @property
    def _failures_since_unpark(self) -> int:
        """The count that `max_attempts` limits. It stays right if the history is truncated."""
        session = self.session
        noted = self.timeline.failures
        history = session.history
        if session.phase == "parked" and history and history[-1].cause == "parked":
            if is_by_hand("parked", history[-1].reason):
                return 0
            count = count_in(history[-1].reason)  # the worker may have parked it without an attempt
            return count or failures_in_a_row(history[:-1], session.attempts, noted)
        return failures_in_a_row(history, session.attempts + (session.phase != "active"), noted) - 1

    @property
    def unreceived(self) -> Iterator[Message]:
        """The messages that the function can still receive."""
        return (
            message
            for message in self.steps.messages.values()
            if message.number not in self.timeline.received
            and message.name != ENDED
            and not belongs_to_question(message.name)
        )

    def view(self, *, with_details: bool) -> Run:
        """The run as clients see it."""
        session = self.session
        timeline = self.timeline
        phase = self.phase
        waits = self._open_waits()
        due_ms = self._due_ms(phase, waits)
        error, note = last_failure(self._causes, timeline.trouble)
        if phase == "parked" and not error:  # `Park` leaves no note
            error = error_in(session.history[-1].reason)

        at_ms = timeline.call.at
        run = Run(
            id=session.id,
            function=session.theme_name or timeline.call.function,
            key=session.key or UNSET,
            group=session.group or UNSET,
            parent=timeline.call.parent or UNSET,
            phase=phase,
            summary="",
            held_back=session.held_back or UNSET,
            created_ms=session.created_ms,
            updated_ms=session.updated_ms,
            planned_ms=UNSET if at_ms is None else at_ms,
            due_ms=UNSET if due_ms is None else due_ms,
            failures=self._failures,
            error=error or UNSET,
            failed_step=_failed_step(note) or UNSET,
            worker=timeline.worker or UNSET,
            awaits=timeline.awaits or UNSET,
            waits_at=timeline.line or UNSET,
            waits_for=[self.steps.view(*wait) for wait in waits[:_WAITS_MAX]] or UNSET,
        )

        if phase == "running":
            self._add_slow_steps(run)
        run.summary = self._summary(run, has_raised=note is not None)
        if with_details:
            add_details(run, timeline, note, self._causes)
            add_canceller(run, timeline, self.steps.messages.values())
            run.revision = session.revision
            run.messages = self._messages() or UNSET
        return run

    def _open_waits(self) -> list[tuple[int, Entry]]:
        """The sleeps and waits that are not over, with their numbers in the timeline."""
        numbered = enumerate(self.timeline.entries, 1)
        return [(number, entry) for number, entry in numbered if not self.steps.is_over(entry)]

    def _due_ms(self, phase: OpenPhase, waits: list[tuple[int, Entry]]) -> int | None:
        """When the run continues by itself; None if there is no such time."""
        if phase == "waiting" and (self._is_for_ever or self.timeline.line):
            times_ms = (entry.last.sleep or entry.first.until for _, entry in waits)
            return min(filter(None, times_ms), default=None)
        return self.session.due_ms

    def _add_slow_steps(self, run: Run) -> None:
        """Say which slow steps are in progress, and since when."""
        session = self.session
        slow = self.timeline.slow
        if not slow:
            return

        run.step = ", ".join(name for _, name in slow.values())
        # A slow step's note can be from an earlier attempt, whose worker was lost.
        noted_ms, _ = min(slow.values())
        last_end_ms = session.history[-1].last_ms if session.history else session.created_ms
        run.step_ms = max(noted_ms, last_end_ms)

    def _summary(self, run: Run, *, has_raised: bool) -> str:
        due = utc(self.session.due_ms or 0)
        match run.phase:
            case "running":
                work = f"the step {one_line(run.step)}" if run.step else "it"
                return f"a worker is busy with {work}"
            case "ready":
                return self._why_ready(run, has_raised=has_raised)
            case "planned":
                due_ms = self.session.due_ms or 0
                planned_ms = run.planned_ms or 0
                # A schedule can be due a moment early, but its run waits for the planned time.
                return f"it starts at {utc(max(due_ms, planned_ms))}"
            case "parked":
                return f"it is parked: {one_line(self.session.history[-1].reason)}"
            case "failing":
                return f"{_failure(run, has_raised=has_raised)}, and will be retried at {due}"
            case _:
                phrases = [_describe_wait(step) for step in run.waits_for or ()]
                if run.awaits or (not phrases and run.phase == "waiting"):
                    phrases.append(f"waits for {one_line(run.awaits or 'another run')}")
                if run.waits_at:
                    phrases.append(f"waits at {one_line(run.waits_at)}")
                return f"it {' and '.join(phrases) or f'continues at {due}'}"

    def _why_ready(self, run: Run, *, has_raised: bool) -> str:
        causes = self._causes
        if run.held_back:
            return why_held_back(run.held_back, "function")
        if causes and is_hand_back(causes[-1].reason):
            return KEPT_APART if causes[-1].reason == ISOLATED else causes[-1].reason

        causes = [end for end in causes if not is_unstarted(end)]
        if causes and causes[-1].cause in FAILURES:
            return f"{_failure(run, has_raised=has_raised)}, and is due again"
        # A worker stores each round of a schedule before it has begun.
        if self.timeline.entries or (causes and self.timeline.call.at is None):
            return "it is due, and waits for a worker"
        return "no worker has taken it yet"

    def _messages(self) -> list[RunMessage]:
        """The first messages that the run has not received. Beyond a MiB, they have no values."""
        messages = []
        free_bytes = _VALUES_BYTES
        for message in islice(self.unreceived, _MESSAGES_MAX):
            data = b"" if _is_signed(message) else message.data  # the name is in `cancelled_by`
            value = shown(data) if free_bytes > 0 else {"value": NO_VALUE}
            messages.append(
                RunMessage(number=message.number, name=message.name, at_ms=message.at_ms, **value)
            )
            free_bytes -= len(message.data)
        return messages


def why_held_back(held_back: str, owner: str) -> str:
    """The field `held_back` in words. `owner` is "theme" or "function"."""
    if held_back == "group":
        return WAITS_FOR_GROUP
    if held_back == "paused":
        return f"its {owner} is paused"
    if held_back == "state_bytes":
        return f"the cluster is full, and its {owner} adds data"
    return f"its {owner} has reached {one_line(held_back)}"


def add_details(run: Run, timeline: Timeline, note: Record | None, causes: Sequence[Cause]) -> None:
    """Add the arguments to a run, and the traceback that a note has."""
    call = timeline.call
    run.has_details = True
    if isinstance(call.args, str):
        run.args_reference = call.args
    else:
        run.args = call.args
        run.kwargs = call.kwargs
    if call.restarted and call.at is None:
        run.restarted = True

    run.steps = len(timeline.entries)
    run.warnings = [*islice(timeline.warnings.values(), _WARNINGS_MAX)] or UNSET
    run.unknown_records = timeline.unknown_count or UNSET

    if note is not None and note.trouble is not None:
        run.trace = note.trouble.trace or UNSET
        run.trace_reference = note.sealed or UNSET
        run.failed_step = note.trouble.step or UNSET
        # A worker writes no new note if the same error repeats.
        run.failed_ms = max(note.at or 0, last_failure_ms(causes, note.trouble.error)) or UNSET


def add_canceller(run: Run, timeline: Timeline, messages: Iterable[Message]) -> None:
    """Say who has first cancelled a run."""
    # A function never receives a cancellation as a message. So if a cancellation is in `received`,
    # it belongs to an earlier round of a schedule.
    signed = (
        message
        for message in messages
        if _is_signed(message) and message.number not in timeline.received
    )
    if (first := next(signed, None)) is not None:
        run.cancelled_by = first.data.removeprefix(CANCELLED_BY).decode(errors="replace")


def _failed_step(note: Record | None) -> str:
    return note.trouble.step if note and note.trouble else ""


def _failure(run: Run, *, has_raised: bool) -> str:
    where = f" in the step {one_line(run.failed_step)}" if run.failed_step else ""
    return f"it failed{' with' if has_raised else ':'} {one_line(run.error or '')}{where}"


def _is_signed(message: Message) -> bool:
    return message.name == CANCEL and message.data.startswith(CANCELLED_BY)


def _describe_wait(step: Step) -> str:
    until = "" if step.until_ms is UNSET else f" until {utc(step.until_ms)}"
    if step.kind == "sleep":
        return f"sleeps{until}"
    if step.question:
        return f"waits{until} for an answer to: {one_line(step.question.text)}"
    return f"waits for the message {one_line(step.name or '')}{until}"
