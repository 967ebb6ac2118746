"""The operations of a function: steps, sleeps, and waits for other runs.

Each gets its number when the function calls it, and begins when the function awaits it.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import chain
from math import ceil
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from ritornello.common.times import seconds_of
from ritornello.errors import DeadlineExceeded, RunParked, SessionNotFound
from ritornello.fields import Seconds
from ritornello.functions.core.interruptions import Cancelled
from ritornello.functions.core.waits import For, State, Wait
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.children import Awaited
from ritornello.functions.execution.clean_ups import (
    cleans_up,
    created_in,
    may_clean_up,
    place_in_clean_up,
    works_for_clean_up,
)
from ritornello.functions.execution.context import Task, Work, refuse
from ritornello.functions.execution.frames import (
    Line,
    caller,
    callers,
    line_of,
    place_of,
)
from ritornello.functions.execution.guard.changed_ids import ChangedIds
from ritornello.functions.execution.guard.watching import look, look_after, warn
from ritornello.functions.execution.leaks import warn_if_plain_run
from ritornello.functions.execution.left_waits import mark_left
from ritornello.functions.execution.results import not_stored
from ritornello.functions.execution.tries import ONCE, Tries
from ritornello.functions.log import log
from ritornello.functions.values.arguments import Arguments
from ritornello.functions.values.copies import edits_in
from ritornello.functions.values.final import error_of, lost_in, mark_final
from ritornello.functions.values.lambdas import checksum_of_lambda
from ritornello.functions.values.mutations import (
    Contents,
    is_argument,
    reachable_by,
)
from ritornello.functions.values.shapes import full_name
from ritornello.functions.values.stored_errors import as_own
from ritornello.models import SessionMessage
from ritornello.runs.checksums import call_key
from ritornello.runs.lines import one_line
from ritornello.runs.records import CLEANUP, Call, Record
from ritornello.values.encoding import check_kind, decode, type_of_answer
from ritornello.values.readers import fault_of
from ritornello.verdicts import Park

OF_RUNS = (RunParked, SessionNotFound, DeadlineExceeded)  # errors of a wait for other runs
_SKIPPED = (
    "%s of run %s raises Cancelled in a clean-up (%s, line %d), because it might never end. For a "
    "step, write app.step.options(always=True)"
)
_UNHANDLED = (
    "run %s has received %s, but %s after that raises Cancelled. So that work is not done, unless "
    "`except Cancelled` does it. To finish it despite a cancel, give its steps always=True"
)
_STILL_SHIELDED = (
    "run %s is cancelled, but has since begun %d steps in a `finally` block, the last being %s. A "
    "cancellation does not interrupt these. If the block loops forever, cancel with force=True"
)
_NAMED_MAX = 5
_SHIELDED_MAX = 20  # more steps than a usual clean-up has
_NOT_REBUILT = "a replay cannot rebuild. Catch it in the step, and raise an error of your own"
_LOST = (
    "the attribute {} is missing or has another type after {}. Raise an error with plain values, "
    "enums that the worker imports at its start, or dataclasses that the error's class annotates"
)


def step_of(
    task: Task,
    step: str,
    args: Arguments,
    call: Callable[[], Any],
    *,
    name: str | None = None,
    cluster: str | None = None,
    tries: Tries = ONCE,
) -> Wait:
    """Create the wait for a step, for `do`. `cluster` is for a step that uses runs."""
    activation = task.activation
    n = None
    if name is None:
        n = task.count()
    elif name in activation.names:
        refuse(Park(f"two steps have the name {name!r}: give each step of a run its own name"))
    else:
        task.begin()
        activation.names.add(name)

    record = Record(n, task.path, step, args.checksums, name, *args[1:4], cluster=cluster)
    if step == "<lambda>" and name is None and type(call) is partial:
        record = replace(record, uses=checksum_of_lambda(call.func))
    work = Work(activation, call, tries, type_of_answer(call), values=args.values)
    return Wait(For.STEP, task, record, is_spared=task.is_undoing() or tries.always, work=work)


def ask(activation: Activation, wait: Wait) -> None:
    """Tell the activation about a wait, and shield the wait if it is part of a cleanup."""
    if activation.may_be_cancelled:
        _shield_clean_up(activation, wait)
        activation.ask(wait)
    else:
        activation.ask(wait)
        # A cancellation may still come. The search would only slow a replay down.
        if wait.state is not State.RECORDED and not wait.is_spared:
            wait.is_in_finally = works_for_clean_up(caller())


def _shield_clean_up(activation: Activation, wait: Wait) -> None:
    wait.is_in_finally = not wait.is_spared and works_for_clean_up()
    if wait.is_in_finally and activation.scheduler.cancel_ms is not None:
        wait.place = place_in_clean_up()
        _count_shielded(activation, wait.record)


def _count_shielded(activation: Activation, operation: Record) -> None:
    """Warn if a `finally` block keeps a cancelled run going, because it may loop for ever."""
    scheduler = activation.scheduler
    if not scheduler.has_reached_cancel or scheduler.is_replaying:
        return
    activation.steps_despite_cancel += 1
    if activation.steps_despite_cancel == _SHIELDED_MAX:
        view = activation.run_backend.view
        run = f"{one_line(view.key or view.id)} of {activation.definition.name}"
        log.warning(
            _STILL_SHIELDED, run, _SHIELDED_MAX, operation, extra={"code": "cancel_delayed"}
        )


async def do(step: Wait) -> Any:  # noqa: ANN401 - any result
    """Return the result of a step from the journal, or do the step."""
    work: Work = step.work
    activation = work.activation

    # A new step must not begin if its result could never be read back.
    is_usable = work.kind is Any or fault_of(work.kind) is None
    before = look(activation, step)
    if not activation.has_steps:
        _note_if_clean_up(activation, step)
    if messages := activation.new_messages:
        activation.new_messages = None

    try:
        if is_usable and activation.begin_alone(step):
            if work.tries is not ONCE:  # a cancellation may come between two attempts
                _shield_clean_up(activation, step)
            await activation.do_alone(step)
        else:
            ask(activation, step)
            if step.state is State.NEW:
                try:
                    check_kind(work.kind, f"the result of the step {step.record.step}")
                except TypeError as error:
                    activation.park(f"the step {step.record.step} was not done: {error}")
                # After a crash, a cancel must reach this step, and not a timer before it.
                if activation.scheduler.has_optional_write and _may_need_clean_up(activation, step):
                    activation.scheduler.require_write()
            elif step.event is not None and step.event.exact != step.record.exact:
                _note_other_arguments(activation, step, step.event)
            await activation.wait(step)
            activation.unused.clear()
    finally:  # also if a test kills the function after the step
        if before is not None and step.event is not None:
            look_after(activation, step, before)

    if messages:
        _warn_if_unhandled(activation, step, messages)
    if step.event is not None and step.event.changed and type(work.call) is partial:
        _note_changes(work, step.event, work.before or reachable_by(work.call))
    return _result_of(activation, step, work.kind, activation.definition.final)


def _note_if_clean_up(activation: Activation, step: Wait) -> None:
    """Write a note before a run's first step, if a cancel would have to clean up after it.

    A worker may die before the step has its record. Without the note, the run is then removed.
    """
    activation.has_steps = True
    journal = activation.journal
    if journal.may_have_effects or activation.scheduler.length > journal.length:
        return
    if _may_need_clean_up(activation, step):
        activation.scheduler.note(CLEANUP)


def _may_need_clean_up(activation: Activation, step: Wait) -> bool:
    is_plain = activation.is_alone() and not step.is_spared and step.work.starts is None
    return not is_plain or any(map(may_clean_up, callers()))


def _note_other_arguments(activation: Activation, step: Wait, recorded: Record) -> None:
    """Let the guard find the ids and times that differ from those of a recorded step."""
    is_comparable = recorded.exact and recorded.step == step.record.step
    if (
        is_comparable
        and recorded.cancelled is None
        and activation.definition.access.backend.has_guard
    ):
        activation.changed_ids = activation.changed_ids or ChangedIds(activation.known)
        activation.changed_ids.add(activation, step, recorded)


def _warn_if_unhandled(activation: Activation, step: Wait, messages: list[SessionMessage]) -> None:
    """Warn if the first step after these messages raises `Cancelled`. They count as received."""
    if step.event is None or step.event.cancelled != "run" or activation.scheduler.is_replaying:
        return
    names = [f"message {message.number} ({message.name})" for message in messages[-_NAMED_MAX:]]
    if len(messages) > _NAMED_MAX:
        names.append(f"{len(messages) - _NAMED_MAX} earlier ones")
    view = activation.run_backend.view
    run = f"{one_line(view.key or view.id)} of {activation.definition.name}"
    log.warning(
        _UNHANDLED,
        run,
        one_line(", ".join(names)),
        step.record,
        extra={"code": "message_cancelled"},
    )


def _note_changes(work: Work, event: Record, reachable: dict[str, Contents]) -> None:
    """Keep what a step has changed out of later keys."""
    activation = work.activation
    is_replayed = work.before is None
    for name, old_checksum in event.changed.items():
        contents = reachable.get(name, [])
        call = msgspec.json.encode((call_key(event), event.amounts, old_checksum))
        if event.variant and event.variant[2]:
            call += b"%d" % event.variant[2]
        activation.known.add_changed(contents, call)
        if not is_replayed and is_argument(name):
            activation.known.edits += edits_in(contents, bytes(event.value))


def event_of(activation: Activation, wait: Wait) -> Record:
    """Return the event of a wait that is over. Raises `Cancelled`, or the error of its step."""
    event = wait.event
    if event is None:
        assert wait.error is not None  # noqa: S101 - narrows the type
        activation.raises(wait.error)
        raise wait.error
    if event.cancelled == "run":
        if not activation.scheduler.is_replaying:
            _warn_if_clean_up(activation, event)
        activation.raises(error := Cancelled())
        raise error
    return event


def _warn_if_clean_up(activation: Activation, operation: Record) -> None:
    """Warn if an operation in a cleanup raises `Cancelled`, as in a loop around `finally`."""
    frame = next(filter(cleans_up, chain(callers(), activation.awaiting_frames())), None)
    if frame is not None:
        log.warning(
            _SKIPPED,
            operation,
            activation.run_backend.view.id,
            *line_of(frame),
            extra={"code": "cleanup_cancelled"},
        )
    elif (block := created_in.get()) is not None:
        log.warning(
            _SKIPPED,
            operation,
            activation.run_backend.view.id,
            *block.line,
            extra={"code": "cleanup_cancelled"},
        )


def _warn_of_class(activation: Activation, error: Exception, raised: str) -> None:
    if full_name(type(error)) != raised:
        text = f"the function gets {type(error).__name__} instead of {raised}, which {_NOT_REBUILT}"
        warn(activation, raised, text, calling_line(), code="error_not_restored")


def _warn_of_attributes(
    activation: Activation, step: Record, error: Exception, lost: list[str]
) -> None:
    """Warn of attributes that a recreated error lacks, or has with another type.

    A missing attribute counts only if the function's code names it, because a library's error often
    has a response that nobody reads.
    """
    frames = chain(callers(), activation.main_frames()) if lost else ()
    used = {name for frame in frames for name in place_of(frame)[0].co_names}
    for name in lost:
        if name in used or name in vars(error):
            subject = f"{type(error).__name__}.{name}"
            warn(
                activation,
                subject,
                _LOST.format(subject, step),
                calling_line(),
                code="error_not_restored",
            )


def calling_line() -> Line:
    """The user's line that awaits the current call. A task such as in `gather` may have none."""
    return next(map(line_of, callers()), Line("<task>", 0))


def _result_of(
    activation: Activation,
    wait: Wait,
    kind: Any,  # noqa: ANN401 - any type
    final: tuple[type[Exception], ...],
) -> Any:  # noqa: ANN401
    record = event_of(activation, wait)
    subject = f"the result of the step {record.step}"
    value = msgspec.Raw(activation.large_value(record.large)) if record.large else record.value

    if record.lost:
        # The value did not fit the step's annotation. If the annotation was changed after that,
        # perhaps the value can be decoded now.
        if value and record.kind != str(kind):
            with suppress(TypeError):
                return decode(value, kind, subject)
        activation.park(not_stored(record))

    if record.error is not None:
        try:
            error = error_of(record.error, final)
        except LookupError:
            why = "`final` no longer includes" if wait.error is None else _NOT_REBUILT
            activation.park(f"the step {record.step} raised {record.error.types[0]}, which {why}")
        if wait.kind is For.STEP:
            _warn_of_class(activation, error, record.error.types[0])
            _warn_of_attributes(activation, record, error, lost_in(error, record.error, wait.error))
            activation.recorded_errors.append((error, wait))
            activation.raises(error)
        raise error.with_traceback(None if wait.error is None else wait.error.__traceback__)

    activation.known.add(value)
    try:
        return decode(value, kind, subject)
    except TypeError as error:  # the code has changed, so the function must not catch this
        activation.stop(as_own(error))


def length_ms(task: Task, time: Seconds, name: str) -> int:
    """Convert a duration or date to ms from now."""
    return ceil(1000 * seconds_of(time, name, task.activation.run_backend.now_ms / 1000) - 1e-6)


def sleep(task: Task, time: Seconds) -> Coroutine[Any, Any, None]:
    wait = Wait(For.SLEEP, task, Record(task.count(), task.path, sleep=0), None, task.is_undoing())
    return _sleep(task, wait, time)


async def _sleep(task: Task, wait: Wait, time: Seconds) -> None:
    wait.length_ms = length_ms(task, time, "time")
    look(task.activation, wait)
    ask(task.activation, wait)
    await task.activation.wait(wait)
    event_of(task.activation, wait)


async def await_runs(
    task: Task, step: str, args: Arguments, awaited: Awaited, kind: object = Any
) -> Any:  # noqa: ANN401 - any JSON
    """Wait for other runs. The journal has the result as a step."""
    activation = task.activation
    n = task.count()
    record = Record(n, task.path, step, args.checksums, None, *args[1:4], cluster=awaited.cluster)

    # A child may be what undoes steps after an error. But a deadline must end the wait for it.
    is_spared = (
        task.is_undoing() if activation.deadline_ms is None else task.is_undoing_for_cancel()
    )

    text = awaited.text
    if text and awaited.cluster:  # ids repeat between clusters
        text += f" in {awaited.cluster}"
    wait = Wait(For.RUN, task, record, None, is_spared, text=text, work=awaited)
    if awaited.until_ms is not None:
        wait.length_ms = max(awaited.until_ms - activation.run_backend.now_ms, 0)
        awaited.alarm = awaited.alarm or (task.path, str(n), 0)
        wait.alarm = awaited.alarm
        wait.late = awaited.late(record)

    ask(activation, wait)
    try:
        await activation.wait(wait)
        if activation.children.has_heard_sealed:
            warn_if_plain_run(activation, "a sealed value of another run")
        return _result_of(activation, wait, kind, (*OF_RUNS, *activation.definition.final))
    except (DeadlineExceeded, asyncio.CancelledError) as error:  # the latter for `asyncio.timeout`
        mark_left(error)
        raise
    except SessionNotFound as error:
        mark_final(error)  # a run that is gone never returns, so no retry would help
        raise


def restart(task: Task, call: Call) -> NoReturn:
    """Restart the run with another call, when the function has unwound."""
    activation = task.activation
    task.count()
    if task.failure is not None:
        # After a failed step, `ask` ends the attempt, so that the step is repeated.
        activation.ask(Wait(For.STEP, task, Record(task.asked, task.path, "restart")))
    if not activation.is_open:
        activation.leave()

    activation.unused.clear()  # these messages may be among the new arguments
    anew = os.urandom(8).hex()
    old_call = activation.journal.call
    activation.anew = replace(
        call, at=old_call.at, made_up=old_call.made_up, restarted=True, anew=anew
    )
    activation.interrupt()
