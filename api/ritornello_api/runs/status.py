"""Says what an open run does, from its session and its journal."""

from dataclasses import dataclass
from itertools import islice

from msgspec import UNSET

from ritornello_api.questions import QUESTION
from ritornello_api.runs.answers import NO_VALUE, OpenPhase, Run, RunMessage, Step
from ritornello_api.runs.records import Record
from ritornello_api.runs.steps import Steps
from ritornello_api.runs.timeline import Timeline, Turns, read
from ritornello_api.runs.values import one_line, shown, utc
from ritornello_api.words.answers import CauseView, SessionView
from ritornello_api.words.reserved import question_of
from ritornello_state.limits import DAY_MS, MIB
from ritornello_state.records import NOTICE

_PAUSES = frozenset(("requested", "parked"))  # causes that end a series of failures
_LOST = frozenset(("stale", "disconnected"))
FAILURES = _LOST | {"failed"}
_RESTARTS = ("requested", "it restarts")  # how a worker stores a run after `app.restart`
_FOR_EVER_MS = 2 * 365 * DAY_MS  # a sleep takes a year at most
_WAITS_MAX, _MESSAGES_MAX = 20, 100


@dataclass(slots=True)
class OpenRun:
    """A run that has not ended."""

    session: SessionView
    timeline: Timeline
    steps: Steps

    @classmethod
    async def read(cls, session: SessionView, turns: Turns) -> "OpenRun | None":
        """Read the journal of a session that is not done; None if it is not a run."""
        timeline = await read(session.chunks or (), turns)
        if timeline is None:
            return None
        now_ms = session.updated_ms
        if session.phase == "ready":
            now_ms = max(now_ms, session.due_ms or 0)
        await turns.spend(64 * len(session.messages or ()))
        return cls(session, timeline, Steps(session.id, session.messages or (), now_ms))

    @property
    def phase(self) -> OpenPhase:
        session, timeline = self.session, self.timeline
        if session.phase == "active":
            return "running"
        if session.phase in {"parked", "ready"}:
            return session.phase
        if session.history and session.history[-1].cause in FAILURES:
            return "failing"
        if timeline.awaits or any(
            one.last.sleep is None and not self.steps.is_over(one) for one in timeline.entries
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
    def _causes(self) -> list[CauseView]:
        """The history of the session, without earlier rounds."""
        at_ms, causes = self.timeline.call.at, list[CauseView]()
        for one in self.session.history:
            if (one.cause, one.reason) == _RESTARTS:
                causes.clear()
            elif at_ms is None or one.last_ms >= at_ms:
                causes.append(one)
        return causes

    @property
    def has_failed(self) -> bool:
        """Whether the run has had a failure, even if it has recovered."""
        return (
            self.session.phase == "parked"
            or self.timeline.trouble is not None
            or any(one.cause in FAILURES for one in self._causes)
        )

    @property
    def _failures(self) -> int:
        """The failures in a row, without the current attempt."""
        session = self.session
        history, attempts = session.history, session.attempts - (session.phase == "active")
        is_parked = session.phase == "parked" and bool(history) and history[-1].cause == "parked"
        count, noted = int(is_parked), self.timeline.failures
        for one in reversed(history[:-1] if is_parked else history):
            if noted and one.cause == "requested" and one.reason in {"", "it sleeps"}:
                return noted[0] + min(count, max(attempts - noted[1], 0) + 1)
            if one.cause in _PAUSES:
                return count
            count += one.times * (one.cause != "shutdown")
        return attempts  # the history may be cut short

    def _last_failure(self) -> tuple[str, Record | None]:
        """The last error, and the record with its traceback."""
        causes = self._causes
        last = next((one for one in reversed(causes) if one.cause != "shutdown"), None)
        if last is not None and last.cause in _LOST:
            return "the loss of its worker", None
        reason = last.reason if last is not None and last.cause == "failed" else ""
        note = self.timeline.trouble
        # A note that does not begin with the reason belongs to an earlier failure.
        if note is not None and note.trouble is not None and note.trouble.error.startswith(reason):
            return note.trouble.error, note
        return next((one.reason for one in reversed(causes) if one.cause == "failed"), ""), None

    def view(self, *, with_details: bool) -> Run:
        """The run as clients see it."""
        session, timeline, phase = self.session, self.timeline, self.phase
        waits = [
            (number, one)
            for number, one in enumerate(timeline.entries, 1)
            if not self.steps.is_over(one)
        ]
        due_ms = session.due_ms
        if phase == "waiting" and (self._is_for_ever or timeline.line):
            times_ms = (one.last.sleep or one.first.until for _, one in waits)
            due_ms = min(filter(None, times_ms), default=None)
        error, note = self._last_failure()
        at_ms = timeline.call.at
        run = Run(
            id=session.id,
            function=session.theme_name or timeline.call.function,
            key=session.key or UNSET,
            group=session.group,
            parent=timeline.call.parent or UNSET,
            phase=phase,
            summary="",
            created_ms=session.created_ms,
            updated_ms=session.updated_ms,
            planned_ms=UNSET if at_ms is None else at_ms,
            due_ms=UNSET if due_ms is None else due_ms,
            failures=self._failures,
            error=error or UNSET,
            failed_step=(note and note.trouble and note.trouble.step) or UNSET,
            step=(phase == "running" and ", ".join(timeline.slow.values())) or UNSET,
            worker=timeline.worker or UNSET,
            awaits=timeline.awaits or UNSET,
            waits_at=timeline.line or UNSET,
            waits_for=[self.steps.view(*one) for one in waits[:_WAITS_MAX]] or UNSET,
        )
        run.summary = self._summary(run, has_raised=note is not None)
        if with_details:
            add_details(run, timeline, note)
            run.revision = session.revision
            run.messages = self._messages() or UNSET
        return run

    def _summary(self, run: Run, *, has_raised: bool) -> str:
        due = utc(self.session.due_ms or 0)
        match run.phase:
            case "running":
                what = f"the step {one_line(run.step)}" if run.step else "it"
                return f"a worker is busy with {what}"
            case "ready":
                return "no worker has taken it yet" + ", or its group is not free" * bool(run.group)
            case "planned":
                due_ms, planned_ms = self.session.due_ms or 0, run.planned_ms or 0
                # A schedule can be due a moment early, but its run waits for the planned time.
                return f"it starts at {utc(max(due_ms, planned_ms))}"
            case "parked":
                return f"it is parked: {one_line(self.session.history[-1].reason)}"
            case "failing":
                where = f" in the step {one_line(run.failed_step)}" if run.failed_step else ""
                how = f"{' with' if has_raised else ':'} {one_line(run.error or '')}"
                return f"it failed{how}{where}, and will be retried at {due}"
            case _:
                found = [_awaited(one) for one in run.waits_for or ()]
                if run.awaits or (not found and run.phase == "waiting"):
                    found.append(f"waits for {one_line(run.awaits or 'another run')}")
                if run.waits_at:
                    found.append(f"waits at {one_line(run.waits_at)}")
                return f"it {' and '.join(found) or f'continues at {due}'}"

    def _messages(self) -> list[RunMessage]:
        """The first messages that the run has not received. Beyond a MiB, they have no values."""
        waiting = (
            one
            for one in self.steps.messages.values()
            if one.number not in self.timeline.received
            and one.name not in {NOTICE, QUESTION}
            and question_of(one.name) is None
        )
        found, room_bytes = [], MIB
        for one in islice(waiting, _MESSAGES_MAX):
            value = shown(one.data) if room_bytes > 0 else {"value": NO_VALUE}
            found.append(RunMessage(number=one.number, name=one.name, at_ms=one.at_ms, **value))
            room_bytes -= len(one.data)
        return found


def add_details(run: Run, timeline: Timeline, note: Record | None) -> None:
    """Add the arguments to a run, and the traceback that a note has."""
    call = timeline.call
    run.has_details = True
    if isinstance(call.args, str):
        run.args_reference = call.args
    else:
        run.args, run.kwargs = call.args, call.kwargs
    run.steps = len(timeline.entries)
    run.unknown_records = timeline.unknown_count or UNSET
    if note is not None and note.trouble is not None:
        run.trace = note.trouble.trace or UNSET
        run.failed_step = note.trouble.step or UNSET
        run.failed_ms = note.at or UNSET


def _awaited(one: Step) -> str:
    until = "" if one.until_ms is UNSET else f" until {utc(one.until_ms)}"
    if one.kind == "sleep":
        return f"sleeps{until}"
    if one.question:
        return f"waits{until} for an answer to: {one_line(one.question.text)}"
    return f"waits for the message {one_line(one.name or '')}{until}"
