"""Warns of a change that a step has made in a value, because a replay skips the step."""

import linecache
import warnings
from collections.abc import Iterator
from contextlib import suppress
from types import FrameType

from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.frames import callers, line_of, own_variables_of
from ritornello.functions.log import log
from ritornello.functions.values.mutations import Contents, contents_of, is_argument
from ritornello.runs.records import Record

_LOST = (
    "%s of %s changes %s. A replay skips the step, so the function goes on without the change. "
    "Let the step return a changed copy, and use its result"
)

_warned: set[tuple[object, ...]] = set()


def warn_of_loss(activation: Activation, step: Record, name: str, changed: Contents) -> None:
    """Warn, once for each place, if the function still has the value that a step has changed.

    Call this in the task that awaits the step. `name` is from `reachable_by`.
    """
    frames, function = [*callers()], activation.definition.name
    file, line = line_of(frames[0]) if frames else (function, 0)
    place = function, step.step, name, file, line
    if place in _warned:
        return
    parts = {id(one) for one, _ in changed if type(one) is not tuple}
    has_result = bytes(step.value)[:1] in {b"{", b"["}
    found = [f"the variable {one}" for one in _holders(frames, parts, has_result=has_result)]
    # We cannot see the tasks that wait for this one. They need the new value as a result.
    if (step.task or not frames) and is_argument(name) and not has_result:
        found.append(f"its argument {int(name) + 1 if name.isdecimal() else name}")
    if found:
        _warned.add(place)
        text = _LOST % (step, function, found[0])
        log.warning("%s (%s, line %d)", text, file, line)
        if activation.world.is_test:
            # Pytest hides the log of a test that passes. `warn` could raise, and fail the run.
            warnings.showwarning(RuntimeWarning(text), RuntimeWarning, file, line)


def _holders(frames: list[FrameType], parts: set[int], *, has_result: bool) -> Iterator[str]:
    """Name the variables that contain one of these values, by id, unless a result replaces them."""
    for frame in frames:
        line = linecache.getline(*line_of(frame)).lstrip()
        for name, value in own_variables_of(frame).items():
            if has_result and line.startswith(("return ", f"{name} = ")):
                continue
            contents = contents_of(value)
            with suppress(AttributeError):  # `vars` would evaluate a lazy object
                contents += contents_of(object.__getattribute__(value, "__dict__"))
            if any(id(one) in parts for one, _ in contents):
                yield name
