"""Finds the lines of the program's own code at which a run hangs, or has failed.

A library's line would say little, because all calls of that library share it.
"""

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import PurePath
from traceback import StackSummary, walk_tb
from types import FrameType

from ritornello.functions.execution.frames import is_of_program, line_of, package_of
from ritornello.functions.values.final import first_error
from ritornello.functions.world.interface import Hang

_LINES_MAX = 3  # in a reason
_STACKS_MAX = 10  # a run may have thousands of tasks


def hang_in(stacks: Sequence[Sequence[FrameType]], package: str) -> Hang:
    """Describe stacks, each from its innermost frame. The first with own code gives the places."""
    places: list[str] = []
    texts = []
    for stack in stacks[:_STACKS_MAX]:
        lines = [(one, line_of(one).number) for one in stack if package_of(one) != "ritornello"]
        if lines:
            places = places or _own_places(lines, package)
            texts.append("".join(StackSummary.extract(reversed(lines)).format()).rstrip())
    return Hang(places[:_LINES_MAX], "\nAnother task of the run:\n".join(texts))


def place_of_error(error: Exception, package: str) -> str:
    """The innermost line of the program in an error's traceback. Empty without such a line."""
    first = first_error(error)
    errors: list[BaseException] = [first, error]
    cause = first.__cause__ or first.__context__  # early versions of Python 3.11 set no cause
    if isinstance(first, TimeoutError) and isinstance(cause, asyncio.CancelledError):
        errors.insert(0, cause)  # `asyncio.timeout` has raised it where the code hung
    for one in errors:
        if places := _own_places(walk_tb(one.__traceback__), package):
            return places[-1]
    return ""


def _own_places(lines: Iterable[tuple[FrameType, int]], package: str) -> list[str]:
    places = []
    for frame, number in lines:
        file = line_of(frame).file
        is_generated = file.startswith("<")  # such as the `__init__` of a dataclass
        if number and is_of_program(frame, package) and not is_generated:
            places.append(f"{PurePath(file).name}:{number}")
    return places
