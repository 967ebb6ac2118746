"""Views of runs for people: the state of a run, and the timeline of its steps.

A timeline has one entry for each operation of the function. Steps and messages are ordered by the
time when they ended, sleeps by the time when they began, and pending waits for messages come last.
So entries keep their numbers when others are added.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from ritornello.errors import RunParked
from ritornello.functions.core.failures import PAUSES, failures_in_a_row
from ritornello.functions.core.questions import answer_name, belongs_to_question, questions_in
from ritornello.functions.core.records import (
    ENDED,
    Call,
    Kind,
    Record,
    apply_rewinds,
    decoded,
    format_of,
    kind_of,
)
from ritornello.functions.values.final import summary_of
from ritornello.functions.values.messages import read_message
from ritornello.lines import one_line
from ritornello.models import SessionMessage, SessionView
from ritornello.times import utc

RunPhase = Literal[
    "planned", "ready", "running", "sleeping", "waiting", "failing", "parked", "returned"
]

_YEARS_MS = 2 * 365 * 86_400_000
_REASON_CHARS = 100
_LOST = frozenset(("stale", "disconnected"))  # causes in the history: the worker was lost


class StepView(Struct, frozen=True, kw_only=True):
    """An entry in the timeline of a run: a step, a sleep, a message or a patch.

    `value` is the result of a step or the data of a message, as plain JSON values. A large
    value shows its hash. A step also has an `error` if the function has cancelled it, or its
    result could not be stored. An entry of any kind has one if it raised `Cancelled`.
    Data that is nested over 500 levels deep is shown as text.
    """

    number: int  # from 1
    kind: Literal["step", "sleep", "message", "patch"]
    name: str = ""  # name of the step's function, of the message or of the patch
    label: str = ""  # the step's name from `app.step.options`
    task: str = ""  # the function's task, such as "2" or "2.1"; empty for the main task
    is_over: bool = True
    begun_ms: int | None = None  # None for records of earlier releases
    took_ms: int | None = None
    worker: str = ""  # as host:process
    value: Any = None
    error: str = ""  # type and text
    until_ms: int | None = None  # end of the sleep or of the wait for a message
    message: int | None = None  # number of the received message
    is_left_out: bool = False  # whether `keep_steps` had no room for `value`


class RunView(Struct, frozen=True, kw_only=True):
    """The state of a run at the time when it was read.

    | Phase | The run |
    | --- | --- |
    | `planned` | has not started yet, because of `after` or a schedule |
    | `ready` | waits for a worker |
    | `running` | is on a worker |
    | `sleeping` | is in an `app.sleep` |
    | `waiting` | is in an `app.receive`, or waits for other runs |
    | `failing` | has failed, and will be retried |
    | `parked` | has stopped until somebody unparks, rewinds or removes it |
    | `returned` | has a result |
    """

    id: str
    key: str | None
    phase: RunPhase
    summary: str  # the state in words
    last: StepView | None = None  # the last completed entry of the timeline
    step: str = ""  # the current step, if it takes longer than 5 s
    waits_for: tuple[StepView, ...] = ()  # sleeps and messages
    due_ms: int | None = None  # when the run continues, unless a message comes first
    failures: int = 0  # in a row
    error: str = ""  # type and text of the last failure
    trace: str = ""  # traceback of that error
    failed_step: str = ""  # the step that raised the error, if any
    worker: str = ""  # the current or last worker, as far as known
    messages: tuple[SessionMessage, ...] = ()  # not received yet


@dataclass(slots=True)
class Entry:
    """The records of one operation."""

    first: Record
    last: Record
    end: int  # position after the operation's last record
    worker: str
    label: str = ""
    is_over: bool = False

    def view(self, number: int, messages: dict[int, SessionMessage], now_ms: int) -> StepView:
        """Create the entry of the timeline."""
        last = self.last
        if last.cancelled == "run":
            return StepView(
                number=number,
                kind="step" if last.step else "message" if last.receive else "sleep",
                name=last.step or last.receive or "",
                label=self.label,
                task=last.task,
                begun_ms=self.first.at,
                took_ms=last.at - self.first.at,
                worker=self.worker,
                error="the run was cancelled",
            )
        if last.patch is not None:
            return StepView(number=number, kind="patch", name=last.patch, begun_ms=last.at or None)
        if last.step is not None:
            return self._step(number)
        begun_ms = self.first.at or None
        if last.sleep is not None:
            is_over = self.is_over or last.sleep <= now_ms
            is_timed = is_over and begun_ms is not None
            return StepView(
                number=number,
                kind="sleep",
                task=last.task,
                is_over=is_over,
                begun_ms=begun_ms,
                took_ms=max(last.sleep - begun_ms, 0) if is_timed and begun_ms else None,
                worker=self.worker,
                until_ms=last.sleep,
            )
        until_ms = self.first.until
        is_late = not self.is_over and until_ms is not None and until_ms <= now_ms
        ended_ms = until_ms if is_late else last.at
        is_over = self.is_over or is_late
        message = last.message if isinstance(last.message, int) else None
        found = None if message is None else messages.get(message)
        return StepView(
            number=number,
            kind="message",
            name=found.name if found else last.receive or last.wait or "",
            task=last.task,
            is_over=is_over,
            begun_ms=begun_ms,
            took_ms=ended_ms - begun_ms if is_over and begun_ms and ended_ms else None,
            worker=self.worker,
            value=None if found is None else read_message(found.data),
            until_ms=until_ms,
            message=message,
        )

    def _step(self, number: int) -> StepView:
        last = self.last
        took_ms = last.cancelled if isinstance(last.cancelled, int) else last.took
        error = f"its result could not be stored: {last.lost}" if last.lost else ""
        if last.error is not None:
            error = summary_of(last.error)
        elif last.cancelled is not None:
            error = "cancelled by the function"
        return StepView(
            number=number,
            kind="step",
            name=last.step or "",
            label=self.label,
            task=last.task,
            begun_ms=last.at - took_ms if last.at else None,
            took_ms=took_ms if last.at else None,
            worker=self.worker,
            value=read_message(bytes(last.value)) if last.value else last.large or None,
            error=error,
        )


@dataclass
class Timeline:
    """The journal of a run, as a list of entries."""

    call: Call
    entries: list[Entry] = field(default_factory=list)
    received: set[int] = field(default_factory=set)  # numbers of received and dropped messages
    trouble: Record | None = None  # the note of the last failure
    failures: tuple[int, int] | None = None  # as in `Record`
    slow: dict[str, str] = field(default_factory=dict)  # slow steps in progress, by task
    worker: str = ""  # the last known worker
    awaits: str = ""  # the other runs that the function waits for
    line: str = ""  # where a task waits for something that is no event of the run

    @classmethod
    def of(cls, view: SessionView) -> "Timeline":
        """Read a run that has not returned. Raises TypeError if the session is not a run."""
        try:
            call, found = decoded(view.chunks)
        except (RecursionError, UnicodeError) as error:
            raise TypeError(f"the data of the session is not a journal: {error}") from None
        made = cls(call, received=set(call.received))
        made.worker = next((one.worker for one in reversed(found) if one.worker), "")
        worker = ""
        places: dict[tuple[str, int], Entry] = {}
        for position, one in apply_rewinds(found):
            worker = one.worker or worker
            made._take(places, Entry(one, one, position + 1, worker))
            made.awaits = made.awaits if one.line else one.awaits
            made.line = "" if format_of(one) else one.line
        made.entries.sort(key=lambda one: (one.last.wait is not None, one.end))
        return made

    def _take(self, places: dict[tuple[str, int], Entry], found: Entry) -> None:
        one = found.last
        self.slow.pop(one.task, None)
        match kind := kind_of(one):
            case Kind.NOTE:
                if one.begun:
                    self.slow[one.task] = one.begun
                if one.trouble is not None:
                    self.trouble = one
                self.failures = one.failures or self.failures
            case Kind.FORGET:
                self.received.add(one.forget or 0)
            case Kind.PUT_BACK:
                self.received.discard(one.message)
            case Kind.NAME:
                places.get((one.task, one.of or 0), found).label = one.name or ""
            case _ if not one.n:  # a patch, or a step with a name
                found.label, found.is_over = one.name or "", True
                self.entries.append(found)
            case _:
                if isinstance(one.message, int):
                    self.received.add(one.message)
                entry = places.get((one.task, one.n))
                if entry is None:
                    found.is_over = kind in {Kind.STEP, Kind.RECEIVE} or one.cancelled is not None
                    places[one.task, one.n] = found
                    self.entries.append(found)
                elif kind is Kind.SLEEP and not one.cancelled:  # the end of the sleep
                    until_ms = min(entry.last.sleep or 0, one.sleep or 0)  # if brought forward
                    entry.last, entry.is_over = replace(entry.last, sleep=until_ms), True
                else:  # the end of the wait for a message, or a cancellation
                    entry.last, entry.end, entry.is_over = one, found.end, True

    def steps(self, view: SessionView) -> list[StepView]:
        """Return all entries in their public form."""
        now_ms = view.updated_ms
        if view.phase == "ready":
            now_ms = max(now_ms, view.due_ms or 0)
        messages = {one.number: one for one in view.messages}
        return [one.view(number, messages, now_ms) for number, one in enumerate(self.entries, 1)]


def steps_of(view: SessionView) -> list[StepView]:
    """Return the timeline of a run that has not returned.

    Raises TypeError if the session is not a run.
    """
    return Timeline.of(view).steps(view)


def status_of(view: SessionView) -> RunView:
    """Return the state of a run. Raises TypeError if the session is not a run."""
    if view.phase == "done":
        return RunView(id=view.id, key=view.key, phase="returned", summary="it has returned")
    timeline = Timeline.of(view)
    steps = timeline.steps(view)
    waits_for = tuple(one for one in steps if not one.is_over)
    phase = _phase(view, timeline, waits_for)
    due_ms = view.due_ms
    if phase == "waiting" and (_is_for_ever(view) or timeline.line):
        due_ms = min((one.until_ms for one in waits_for if one.until_ms), default=None)
    error, trace, failed_step = _last_failure(view, timeline)
    step = ", ".join(timeline.slow.values()) if phase == "running" else ""
    return RunView(
        id=view.id,
        key=view.key,
        phase=phase,
        summary=(
            f"a worker is busy with the step {one_line(step)}"
            if step
            else _summary(view, timeline, phase, steps, error, failed_step, has_raised=bool(trace))
        ),
        last=next((one for one in reversed(steps) if one.is_over), None),
        step=step,
        waits_for=waits_for,
        due_ms=due_ms,
        failures=_failures(view, timeline.failures),
        error=error,
        trace=trace,
        failed_step=failed_step,
        worker=timeline.worker,
        messages=tuple(
            one
            for one in view.messages
            if one.number not in timeline.received
            and one.name != ENDED
            and not belongs_to_question(one)
        ),
    )


def _failures(view: SessionView, noted: tuple[int, int] | None) -> int:
    """Count the failures in a row, without the current attempt."""
    history = view.history
    if view.phase == "parked" and history and history[-1].cause == "parked":
        return failures_in_a_row(history[:-1], view.attempts, noted)
    return failures_in_a_row(history, view.attempts + (view.phase != "active"), noted) - 1


def _phase(view: SessionView, timeline: Timeline, waits_for: tuple[StepView, ...]) -> RunPhase:
    if view.phase == "active":
        return "running"
    if view.phase in {"parked", "ready"}:
        return view.phase
    if view.history and view.history[-1].cause not in {*PAUSES, "shutdown"}:
        return "failing"
    if any(one.kind == "message" for one in waits_for) or timeline.awaits:
        return "waiting"
    if timeline.entries or (view.history and timeline.call.at is None):
        return "waiting" if _is_for_ever(view) else "sleeping"
    return "planned"


def _is_for_ever(view: SessionView) -> bool:
    """Whether only a message or the end of another run wakes the run. Sleeps take up to a year."""
    has_waited = bool(view.history) and view.history[-1].cause == "requested"
    return has_waited and (view.due_ms or 0) - view.updated_ms > _YEARS_MS


def _last_failure(view: SessionView, timeline: Timeline) -> tuple[str, str, str]:
    """Return the last error, its traceback and its step, or empty texts."""
    last = next((one for one in reversed(view.history) if one.cause != "shutdown"), None)
    if last is not None and last.cause in _LOST:
        return "the loss of its worker", "", ""
    reason = last.reason if last is not None and last.cause == "failed" else ""
    note = None if timeline.trouble is None else timeline.trouble.trouble
    # A note that does not begin with the reason belongs to an earlier failure.
    if note is not None and note.error.startswith(reason):
        return note.error, note.trace, note.step
    failed = [one.reason for one in view.history if one.cause == "failed"]
    return failed[-1] if failed else "", "", ""


def _summary(
    view: SessionView,
    timeline: Timeline,
    phase: RunPhase,
    steps: list[StepView],
    error: str,
    failed_step: str,
    *,
    has_raised: bool,
) -> str:
    """Describe the state of a run in words."""
    due = utc(view.due_ms or 0)
    waits_for = [one for one in steps if not one.is_over]
    match phase:
        case "running":
            return "a worker is busy with it"
        case "ready":
            return "no worker has taken it yet" + ", or its group is not free" * bool(view.group)
        case "planned":  # a schedule can be due a moment before the time that its run waits for
            return f"it starts at {utc(max(view.due_ms or 0, timeline.call.at or 0))}"
        case "parked":
            return f"it is parked: {one_line(view.history[-1].reason)}"
        case "failing":
            where = f" in the step {one_line(failed_step)}" if failed_step else ""
            how = " with" if has_raised else ":"
            return f"it failed{how} {one_line(error)}{where}, and will be retried at {due}"
        case _:
            questions = questions_in(view.messages).items()
            asked = {answer_name(number): one.text for number, one in questions}
            found = [_awaited(one, asked) for one in waits_for]
            if timeline.awaits or (not found and phase == "waiting"):
                found.append(f"waits for {one_line(timeline.awaits) or 'another run'}")
            if timeline.line:
                found.append(f"waits at {one_line(timeline.line)}")
            return f"it {' and '.join(found) or f'continues at {due}'}"


def _awaited(one: StepView, asked: dict[str, str]) -> str:
    until = "" if one.until_ms is None else f" until {utc(one.until_ms)}"
    if one.kind == "sleep":
        return f"sleeps{until}"
    if one.name in asked:
        return f"waits{until} for an answer to: {one_line(asked[one.name])}"
    return f"waits for the message {one_line(one.name)}{until}"


def parked_error(run: str, view: SessionView) -> RunParked:
    """Create the error for the result of a parked run. `run` names the run."""
    reason = view.history[-1].reason if view.history else ""
    error = RunParked(f"{run} is parked: {reason}")
    error.error_text = reason
    with suppress(TypeError):  # the session is not a run
        note = Timeline.of(view).trouble
        summary = "" if note is None or note.trouble is None else note.trouble.error
        last = reason.partition(" in a row, the last with ")[2] or reason
        if summary and summary[:_REASON_CHARS] == last[:_REASON_CHARS]:  # a reason may be cut short
            error.error_type, _, error.error_text = summary.partition(": ")
    return error
