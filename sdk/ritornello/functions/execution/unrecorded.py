"""Tells of calls that look durable, but are not recorded. Only a run's own code is recorded."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

from ritornello.common.warning_classes import UsageWarning
from ritornello.functions.backend.access import AppBackend
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import Work, current_step
from ritornello.functions.execution.frames import (
    callers,
    first_line_of,
    is_of_program,
    line_of,
    name_of,
)
from ritornello.functions.execution.guard.watching import warn
from ritornello.functions.execution.own_thread import refuse_elsewhere
from ritornello.functions.log import handled_session, never_failing, warn_once
from ritornello.functions.values.stored_errors import as_own

_IN_STEP = (
    "{call} is not recorded inside {step} of {function}, so a failure or a crash repeats that "
    "whole step. Call {helper} from the function itself, without app.step"
)
_WITHOUT_RUN = (
    "{call} in {function} is not recorded, because no run executes this code, so a crash would "
    "lose the work. If that matters, use `start` of the durable function, instead of a direct call"
)
_IN_HANDLER = (
    "{call} in {function} is not recorded, because a handler has no steps. Save progress with "
    "session.append, wait with Store(after), or use `start` of a durable function"
)
_LEFT = (
    "{function} returns before its task {task} has ended, so the rest of that task can be lost. "
    "Await or cancel the task first. If it belongs to a `gather` that has failed, use a TaskGroup "
    "or return_exceptions=True. For work that must outlive the run, start another function"
)

# The apps that are inside `app.working()`. A fixture may end that block in another context, so a
# context variable would not do.
_working: list[AppBackend] = []


@contextmanager
def expecting_runs(backend: AppBackend) -> Iterator[None]:
    """In this block, the program has a worker. So a direct call is probably meant as a start."""
    _working.append(backend)
    try:
        yield
    finally:
        _working.remove(backend)


def _are_runs_expected() -> bool:
    # Tests call functions directly on purpose.
    if not _working or "PYTEST_CURRENT_TEST" in os.environ:
        return False
    return all(backend.has_guard and backend.test_environment is None for backend in _working)


def warn_of_plain_call(call: str) -> None:
    """Call this before a step or sleep is done without a record."""
    work = current_step.get()
    if work is not None or handled_session.get() is not None or _are_runs_expected():
        with never_failing():
            _warn_of_caller(call, work, callers()[0])


def _warn_of_caller(call: str, work: Work | None, frame: FrameType) -> None:
    helper = name_of(frame)
    line = line_of(frame)

    if work is None:
        template = _WITHOUT_RUN if handled_session.get() is None else _IN_HANDLER
        text = template.format(call=call, function=helper)
        warn_once(
            (line.file, first_line_of(frame)), text, *line, is_test=False, code="call_not_recorded"
        )
    else:
        # The name that the program has given the step may contain sealed data.
        step = f"the step {work.record.step}"
        function = work.activation.definition.name
        text = _IN_STEP.format(call=call, step=step, function=function, helper=helper)
        warn(
            work.activation,
            f"{call} in {helper} {first_line_of(frame)}",
            text,
            line,
            code="call_not_recorded",
        )


def refuse_without_run(action: str) -> NoReturn:
    """Refuse a call that only a run's own code can make, with the advice for the caller's place."""
    refuse_elsewhere()
    if current_step.get() is None:
        raise as_own(RuntimeError(f"only a run can {action}: start one with `start`"))
    advice = "move the call into the function itself"
    raise as_own(RuntimeError(f"only a run can {action}, and not inside a step: {advice}"))


@never_failing()
def warn_of_left_task(run: Activation, frames: Iterable[FrameType]) -> None:
    """Call this for each task that still works when its function returns.

    A task without code of the program belongs to a library, or is a bare wait that lost a race.
    """
    of_program = [frame for frame in frames if is_of_program(frame, run.definition.package)]
    if of_program:
        task = name_of(of_program[0])
        text = _LEFT.format(function=run.definition.name, task=task)
        warn(
            run,
            f"task {task} of {run.definition.name}",
            text,
            line_of(of_program[0]),
            UsageWarning,
            code="task_not_awaited",
        )
