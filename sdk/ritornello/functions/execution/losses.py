"""Warns if a function relies on a change that a step has made in a value.

A replay skips the step, so the change is lost. The loss is harmless if nothing reads the
value again. The bytecode of the step's callers tells whether it may.
"""

import asyncio
import dis
import logging
import sys
import warnings
from collections.abc import Iterator
from functools import lru_cache
from inspect import CO_COROUTINE
from pathlib import Path
from types import CodeType, FrameType

from ritornello.functions.core.records import Record
from ritornello.functions.execution.activation import Activation
from ritornello.functions.values.mutations import Contents, contents_of, is_argument

_PACKAGE = str(Path(__file__).parents[2])
_ASYNCIO = str(Path(asyncio.__file__).parent)
_ENDS = ("RETURN_", "RAISE_", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")  # nothing follows these
_LOST = (
    "%s of %s changes %s. A replay skips the step, so the function goes on without the change. "
    "Let the step return the new value, and use its result"
)

_log = logging.getLogger("ritornello.functions")
_warned: set[tuple[object, ...]] = set()


def warn_of_loss(activation: Activation, step: Record, name: str, changed: Contents) -> None:
    """Warn, once for each place, if the function can use the value that a step has changed.

    Call this in the task that awaits the step. `name` is from `reachable_by`.
    """
    frames, function = [*callers()], activation.definition
    code = frames[0].f_code if frames else getattr(function.call, "__code__", None)
    file = code.co_filename if code else function.name
    line = frames[0].f_lineno if frames else getattr(code, "co_firstlineno", 0)
    place = function.name, step.step, name, file, line
    if place in _warned:
        return
    # We cannot see the tasks that wait for this one. They need the new value as a result.
    has_no_result = bytes(step.value)[:1] not in {b"{", b"["}
    is_hidden = (step.task or not frames) and is_argument(name) and has_no_result
    parts = {id(one) for one, _ in changed if type(one) is not tuple}
    if is_hidden or any(_may_read(one, parts) for one in frames):
        _warned.add(place)
        text = _LOST % (step, function.name, _described(name))
        _log.warning("%s (%s, line %d)", text, file, line)
        if activation.world.is_test:
            # Pytest hides the log of a test that passes. `warn` could raise, and fail the run.
            warnings.showwarning(RuntimeWarning(text), RuntimeWarning, file, line)


def _described(name: str) -> str:
    if name.startswith("."):
        return f"the variable {name[1:]}"
    if name == "self":
        return "its object"
    return f"its argument {int(name) + 1 if name.isdecimal() else name}"


def callers() -> Iterator[FrameType]:
    """Find the user's frames in the current task, from the innermost one."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - as `traceback` does
    while frame is not None:
        code = frame.f_code
        if not code.co_filename.startswith((_PACKAGE, _ASYNCIO)):
            yield frame
        elif code.co_filename.startswith(_ASYNCIO) and not code.co_flags & CO_COROUTINE:
            return  # the event loop
        frame = frame.f_back


def _may_read(frame: FrameType, parts: set[int]) -> bool:
    """Whether a frame may still read a variable that contains one of these values, by id."""
    variables = frame.f_locals
    for name in _read_after(frame.f_code, frame.f_lasti):
        value = variables.get(name)
        if any(id(one) in parts for one, _ in contents_of(value) or contents_of(_state_of(value))):
            return True
    return False


def _state_of(value: object) -> object:
    try:
        return object.__getattribute__(value, "__dict__")  # `vars` would evaluate a lazy object
    except AttributeError:
        return None


@lru_cache(1024)
def _read_after(code: CodeType, offset: int) -> list[str]:
    """Name the own variables that code may read after an instruction, before it sets them anew.

    Other variables outlast an activation, so a replay does not lose their changes.
    """
    listed = [*dis.get_instructions(code)]
    index_of = {one.offset: index for index, one in enumerate(listed)}
    handlers = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
    begin = max(index for at, index in index_of.items() if at <= offset)

    def is_read(name: str) -> bool:
        left, seen = [begin], set()
        while left:
            index = left.pop()
            if index in seen or index == len(listed):
                continue
            seen.add(index)
            one = listed[index]
            use = _use_of(name, one)
            # A nested function may have read its variable at any time.
            if use == "LOAD" or (name in code.co_cellvars and one.opname.startswith("RETURN_")):
                return True
            if use:
                continue
            if one.opname.startswith(("CALL", "RAISE_", "RERAISE")) and index != begin:
                left += [index_of[it.target] for it in handlers if it.start <= one.offset < it.end]
            if one.opcode in dis.hasjrel:
                left.append(index_of[one.argval])
            if not one.opname.startswith(_ENDS):
                left.append(index + 1)
        return False

    return [*filter(is_read, {*code.co_varnames, *code.co_cellvars})]


def _use_of(name: str, instruction: dis.Instruction) -> str:
    """Return LOAD, STORE or DELETE if an instruction uses a variable. It may use two of them."""
    if instruction.opcode not in {*dis.haslocal, *dis.hasfree}:
        return ""
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    uses = [one for one in instruction.opname.split("_") if one in {"LOAD", "STORE", "DELETE"}]
    return next((use for use, one in zip(uses, names, strict=False) if one == name), "")
