"""Runs as Python programs see them: the state of a run, and the timeline of its steps."""

from contextlib import suppress
from typing import Any, Literal

from msgspec import UNSET, Struct

from ritornello.errors import RunParked
from ritornello.models import SessionMessage, SessionView
from ritornello.runs.answers import Run, RunPhase, Step
from ritornello.runs.causes import type_and_text
from ritornello.runs.records import error_in
from ritornello.runs.status import OpenRun
from ritornello.values.messages import read_message

_REASON_CHARS = 100


class GivenUp(Struct, frozen=True):
    """A run that is no longer retried. The `on_give_up` function gets this as its argument."""

    function: str
    id: str
    key: str | None = None
    group: str = ""
    error_type: str = ""  # the name of the error's class; empty if no error was the cause
    error_text: str = ""  # the stored message (see `errors`) or the reason; up to 256 characters
    step: str = ""  # the failed step, unless its error is final or a `Park`
    failures: int = 0  # consecutive


class StepView(Struct, frozen=True, kw_only=True):
    """An entry in the timeline of a run: a step, a sleep, a message or a patch.

    The kind is `unknown` if a newer release has written the entry.

    `value` is the result of a step or the data of a message, as plain JSON values. A large
    value shows its hash. A step also has an `error` if the function has cancelled it, or its
    result could not be stored. An entry of any kind has one if it raised `Cancelled`.
    Data that is nested over 500 levels deep is shown as text.
    """

    number: int  # from 1
    kind: Literal["step", "sleep", "message", "patch", "unknown"]
    name: str = ""  # name of the step's function, of the message or of the patch
    label: str = ""  # the step's name from `app.step.options`
    task: str = ""  # the function's task, such as "2" or "2.1"; empty for the main task
    is_over: bool = True
    begun_ms: int | None = None  # None if the record has no time
    took_ms: int | None = None
    worker: str = ""  # as host:process
    value: Any = None
    error: str = ""  # its type, and its text if that is stored
    until_ms: int | None = None  # end of the sleep or of the wait for a message
    message: int | None = None  # number of the received message
    is_left_out: bool = False  # whether `keep_steps` omitted `value` for lack of space
    cluster: str = ""  # its addresses, if the step uses runs of another cluster


class RunView(Struct, frozen=True, kw_only=True):
    """A snapshot of a run's state.

    | Phase | The run |
    | --- | --- |
    | `planned` | has not started yet, because of `after` or a schedule |
    | `ready` | waits for a worker |
    | `running` | is executing on a worker |
    | `sleeping` | is in an `app.sleep` |
    | `waiting` | is in an `app.receive`, or waits for other runs |
    | `failing` | has failed, and will be retried |
    | `parked` | has stopped until it is unparked, rewound or cancelled |
    | `returned` | has a result |
    | `cancelled` | has ended without one |
    | `restarted`, `failed`, `skipped` | is an earlier round of a restarted or scheduled run |
    | `unknown` | is such a round, whose worker has not reported how it ended |
    """

    id: str
    key: str | None
    phase: RunPhase
    summary: str  # human-readable state
    last: StepView | None = None  # the last completed entry of the timeline
    step: str = ""  # the current step, if it takes longer than 5 s
    waits_for: tuple[StepView, ...] = ()  # sleeps and messages
    due_ms: int | None = None  # when the run continues, unless a message comes first
    failures: int = 0  # consecutive; the total once the run has ended
    error: str = ""  # the last failure's type, and its text if that is stored
    trace: str = ""  # traceback of that error
    failed_step: str = ""  # the step that raised the error, if any
    worker: str = ""  # the current or last worker, as far as known
    messages: tuple[SessionMessage, ...] = ()  # not received yet
    warnings: tuple[str, ...] = ()  # about variables whose values differ in a replay
    cancelled_by: str = ""  # the name of a token or person
    held_back: str = ""  # if ready: paused, state_bytes, group, max_active or max_starts_per_minute


def _fields_of(answer: Run | Step, view: type[Struct]) -> dict[str, Any]:
    """The fields of an answer that a view has too."""
    fields = ((name, getattr(answer, name, UNSET)) for name in view.__struct_fields__)
    return {name: value for name, value in fields if value is not UNSET}


def step_view(step: Step) -> StepView:
    value = read_message(bytes(step.value)) if step.value else None
    overrides: dict[str, Any] = {"value": step.value_reference or step.value_base64 or value}
    return StepView(**_fields_of(step, StepView) | overrides)


def run_view(run: Run, steps: list[StepView], messages: tuple[SessionMessage, ...]) -> RunView:
    last = next((step for step in reversed(steps) if step.is_over), None)
    waits_for = tuple(step for step in steps if not step.is_over and not run.ended_ms)
    fields = _fields_of(run, RunView)
    fields.update(key=run.key or None, last=last, waits_for=waits_for, messages=messages)
    fields["warnings"] = tuple(run.warnings or ())
    return RunView(**fields)


def steps_of(run: OpenRun) -> list[StepView]:
    return [step_view(run.steps.view(*numbered)) for numbered in enumerate(run.timeline.entries, 1)]


def status_of(view: SessionView) -> RunView:
    """Return the state of a run. Raises TypeError if the session is not a run."""
    if view.phase == "done":
        return RunView(id=view.id, key=view.key, phase="returned", summary="it has returned")
    run = OpenRun.of(view)
    numbers = {message.number for message in run.unreceived}
    messages = tuple(message for message in view.messages if message.number in numbers)
    return run_view(run.view(with_details=True), steps_of(run), messages)


def parked_error(run: str, view: SessionView) -> RunParked:
    """Create the error for the result of a parked run. `run` names the run."""
    reason = view.history[-1].reason if view.history else ""
    error = RunParked(f"{run} is parked: {reason}")
    error.error_text = reason
    with suppress(TypeError):  # the session is not a run
        note = OpenRun.of(view).timeline.trouble
        summary = "" if note is None or note.trouble is None else note.trouble.error
        last = error_in(reason)
        if summary and summary[:_REASON_CHARS] == last[:_REASON_CHARS]:  # a reason may be cut short
            error.error_type, error.error_text = type_and_text(summary)
    return error
