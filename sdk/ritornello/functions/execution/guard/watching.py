"""Looks at the variables that a function will still read after an operation.

    A variable is    if                                                  This needs
    fresh            it is assigned a new id, the time or the like       the source
    lost             a step changes it, and a replay skips the step      a look after the step
    other            it differs in a replay                              a *print* in the record

A print is a checksum of the code, and one byte for each variable. More would betray a password.
A replay compares the last print of each task, unless the code has changed.

These findings are guesses, so they only warn. The guard changes no key, and its own errors never
reach the function.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from types import FrameType, FunctionType, MethodType
from typing import NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from ritornello.common.warning_classes import DeterminismWarning
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.waits import For, Wait
from ritornello.functions.definition import LOOKS_MAX, Definition
from ritornello.functions.execution.frames import Line, callers
from ritornello.functions.execution.guard.checksums import checksum_of, is_plain
from ritornello.functions.execution.guard.handles import written_to
from ritornello.functions.execution.guard.variables import Site, Variable, variables_in
from ritornello.functions.log import log, never_failing, warn_once
from ritornello.functions.values.arguments import Known
from ritornello.functions.values.mutations import values_of

_RECORDED_MAX = 5  # warnings in one run
_CODE_BYTES = 4
_NO_PRINT = 0, ""

_FRESH = (
    "the variable {name} of {function} comes from {source}, so a replay can give it another "
    "value. {cure}"
)
_LOST = (
    "{step} of {function} changes the variable {name}. A replay skips the step, so the function "
    "goes on without the change. Let the step return a changed copy, and use its result"
)
_LOST_OR_SHARED = f"{_LOST}. Or another task has changed it meanwhile: then give the step a copy"
_OTHER = (
    "the variable {name} of {function} has another value in this replay than before. Let a step "
    "return the value, and change it in no step"
)
_OTHER_ITEM = (
    "the variable {name} of {function} has another value in this replay than before, so its loop "
    "may skip or repeat items. Let a step return the list that the loop goes through"
)
_HARMLESS = ". If this does no harm, name the variable _{name}"
_CONDITION = (
    "a condition in {function} depends on {source}, so a replay can take another path. {cure}. If "
    "this does no harm, put the condition into a variable whose name begins with _"
)


class Finding(NamedTuple):
    """The arguments of `warn`."""

    subject: str
    text: str
    line: Line


class Watched(Protocol):
    """What the guard needs of an activation."""

    run_backend: RunBackend
    definition: Definition
    journal: Journal
    warnings: dict[str, str]
    looks: int
    seen_steps: frozenset[object]
    known: Known
    names: set[str]
    has_read_clock: bool
    has_operations: bool
    early_effect: Finding | None

    def main_frames(self) -> Iterable[FrameType]: ...
    def has_other_tasks(self) -> bool: ...


class Before(Struct):
    """The checksums from before a step."""

    of_variables: list[int]
    # The step's arguments with their checksums, if other tasks run too
    of_arguments: list[tuple[object, int]] | None
    with_floats: bool
    written: list[int] = []  # `written_to` of each variable, if no other tasks run


def look(run: Watched, wait: Wait) -> Before | None:
    """Look before an operation, if that is due. Call this in the task that awaits it."""
    if not run.definition.access.backend.has_guard:
        return None
    # A start does not count: a task of Django may write a row, start a run, and return.
    if not run.has_operations and (wait.kind is not For.STEP or wait.work.starts is None):
        run.has_operations = True
        if run.early_effect is not None:
            with never_failing():
                warn(run, *run.early_effect, code="effect_outside_step")

    if not _is_due(run, wait):
        return None
    try:
        return _look(run, wait, callers())
    except Exception:  # noqa: BLE001 - the guard's errors must not reach the function
        log.debug("the guard cannot look before %s", wait.record, exc_info=True)
        return None


def look_after(run: Watched, step: Wait, before: Before) -> None:
    """Look for lost variables, in the same task."""
    try:
        _, variables, _ = variables_in([*callers(), *run.main_frames()], run.definition.package)
        text = _LOST if before.of_arguments is None else _LOST_OR_SHARED
        for variable in _changed_variables(variables, before):
            if not variable.is_item:
                _warn_of(run, variable, text, variable.site.line.number, step=step.record)
    except Exception:  # noqa: BLE001 - see `look`
        log.debug("the guard cannot look after %s", step.record, exc_info=True)


def _is_due(run: Watched, wait: Wait) -> bool:
    record = wait.record
    journal = run.journal
    if journal.unasked:
        has_print = journal.prints.get(record.task, _NO_PRINT)[0] == record.n
        # A check also looks at the last operation, because an old journal has no prints.
        if not has_print and not (run.run_backend.is_check and journal.unasked == 1):
            return False
    elif wait.kind is For.STEP and wait.work.starts is None and not run.run_backend.is_test:
        step = record.step, _owner_of(wait.work.call)
        # A loop over a query goes wrong only in the rare run that fails, so each run needs a print.
        begins_loop = step in run.definition.in_loops and step not in run.seen_steps
        if run.definition.looks[step] >= LOOKS_MAX and not begins_loop:
            return False
        run.seen_steps |= {step}
        run.definition.looks[step] += 1
        return True

    if not record.task and (wait.kind is not For.STEP or run.run_backend.is_test):
        return True
    run.looks += 1  # a function may have thousands of tasks or children
    return run.looks <= LOOKS_MAX


def _owner_of(call: object) -> object:
    """What tells steps with one name apart: the class of `save`, or the line of a lambda.

    The line of the call would be more exact, but finding it is slow.
    """
    function = call.func if type(call) is partial else None
    if type(function) is FunctionType:
        return function.__code__.co_firstlineno
    return type(function.__self__).__name__ if type(function) is MethodType else None


def _look(run: Watched, wait: Wait, frames: list[FrameType]) -> Before | None:
    all_frames = [*frames, *run.main_frames()]
    code, variables, doubtful_sites = variables_in(all_frames, run.definition.package)
    for site in doubtful_sites:
        _warn_of_branches(run, site)
    if not variables:
        return None

    # A deadline such as `loop.time() + 5` is new in each replay, and still right.
    with_floats = not run.has_read_clock
    # After a wait for a shared lock, other tasks may have filled a list more or less far.
    may_be_late = bool(frames and wait.record.task)

    checksums = []
    printed = bytearray(code.to_bytes(_CODE_BYTES))
    for variable in variables:
        checksum = checksum_of(variable.value, with_floats=with_floats)
        checksums.append(checksum)
        printed.append(0 if may_be_late and not is_plain(variable.value) else checksum % 251)
        if variable.name in variable.site.fresh and variable.value is not None:
            origin = variable.site.origins[variable.name]
            _warn_of(run, variable, _FRESH, origin.line, source=origin.source, cure=origin.cure)

    if wait.record.name is None:  # named steps may come in any order
        _add_or_compare(run, wait, variables, printed)
    if wait.kind is not For.STEP:
        return None

    is_recognised = wait.record.name or (wait.record.args and not wait.record.exact)
    if not is_recognised and any(variable.site.is_in_loop for variable in variables):
        run.definition.in_loops.add((wait.record.step, _owner_of(wait.work.call)))

    if not run.has_other_tasks():
        return Before(
            checksums, None, with_floats, [written_to(variable.value) for variable in variables]
        )
    values = values_of(wait.work.call) if type(wait.work.call) is partial else ()
    arguments = [(value, checksum_of(value, with_floats=with_floats)) for _, value in values]
    return Before(checksums, arguments, with_floats)


def _warn_of_branches(run: Watched, site: Site) -> None:
    function = site.code.co_name
    for line, origin, _ in site.conditions:
        text = _CONDITION.format(function=function, source=origin.source, cure=origin.cure)
        warn(
            run,
            f"condition {line} of {function}",
            text,
            Line(site.line.file, line),
            code="condition_nondeterministic",
        )


def _add_or_compare(run: Watched, wait: Wait, variables: list[Variable], now: bytearray) -> None:
    """Add a print to the record of a new operation, or compare it with the recorded one."""
    number, recorded = run.journal.prints.get(wait.record.task, _NO_PRINT)
    text = now.hex()
    if number != wait.record.n:
        wait.record = replace(wait.record, variables=text)
    elif recorded != text:
        _warn_of_others(run, variables, bytes.fromhex(recorded), now)


def _warn_of_others(
    run: Watched, variables: list[Variable], recorded: bytes, now: bytearray
) -> None:
    if recorded[:_CODE_BYTES] != now[:_CODE_BYTES]:
        return
    for position, variable in enumerate(variables, _CODE_BYTES):
        if recorded[position] == now[position]:
            continue
        if not variable.is_item:
            origin = variable.site.origins.get(variable.name)
            _warn_of(run, variable, _OTHER, origin.line if origin else variable.site.line.number)
        # Named steps may come in any order, and a step may change an item that nobody reads again.
        elif not run.names and _ids_in(variable.value).isdisjoint(run.known.changed):
            _warn_of(run, variable, _OTHER_ITEM, variable.site.line.number)


def _ids_in(value: object) -> set[int]:
    ids: set[int] = set()
    checksum_of(value, with_floats=False, ids=ids)
    return ids


def _changed_variables(variables: list[Variable], before: Before) -> Iterator[Variable]:
    checksum = partial(checksum_of, with_floats=before.with_floats)
    if before.of_arguments is None:
        rows = [*zip(variables, before.of_variables, before.written, strict=True)]
        for variable, old_checksum, written in rows:
            if checksum(variable.value) != old_checksum or written_to(variable.value) > written:
                yield variable
        return

    # Other tasks change variables too. So a variable counts only if it holds a changed argument.
    changed = {
        id(value) for value, old_checksum in before.of_arguments if checksum(value) != old_checksum
    }
    if not changed:
        return
    for variable in variables:
        if _ids_in(variable.value) & changed:
            yield variable


def _warn_of(run: Watched, variable: Variable, text: str, line: int, **words: object) -> None:
    name = variable.name
    function = variable.site.code.co_name
    text = (text + _HARMLESS).format(name=name, function=function, **words)
    warn(
        run,
        f"{function}.{name}",
        text,
        Line(variable.site.line.file, line),
        code="variable_nondeterministic",
    )


def warn(
    run: Watched,
    subject: str,
    text: str,
    line: Line,
    kind: type[Warning] = DeterminismWarning,
    *,
    code: str,
) -> None:
    """Like `warn_always`, unless the app has turned the guard off."""
    if run.definition.access.backend.has_guard:
        warn_always(run, subject, text, line, kind, code=code)


def warn_always(
    run: Watched,
    subject: str,
    text: str,
    line: Line,
    kind: type[Warning] = DeterminismWarning,
    *,
    code: str,
) -> None:
    """Tell the developer once about a subject, and add the warning to the run."""
    if subject in run.warnings:
        return
    whole = f"{text} ({line.file}, line {line.number})"
    run.warnings[subject] = whole.encode(errors="backslashreplace").decode()

    recorded = run.journal.warned
    if subject not in recorded and len(recorded | run.warnings.keys()) <= _RECORDED_MAX:
        run.run_backend.warnings = run.run_backend.warnings | {subject: run.warnings[subject]}
    if not run.run_backend.is_check:
        warn_once(
            (subject, line.file), text, *line, is_test=run.run_backend.is_test, kind=kind, code=code
        )
