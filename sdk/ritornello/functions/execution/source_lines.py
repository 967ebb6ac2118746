"""Finds the lines of the program's own code at which a run hangs, or has failed.

A library's line would say little, because all calls of that library share it.
"""

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import PurePath
from traceback import StackSummary, walk_tb
from types import FrameType

from ritornello.functions.backend.interface import Hang
from ritornello.functions.execution.frames import is_of_program, line_of, package_of
from ritornello.functions.values.final import first_error

_LINES_MAX = 3  # the most lines that a reason names
_STACKS_MAX = 10  # a run may have thousands of tasks


def hang_in(stacks: Sequence[Sequence[FrameType]], package: str) -> Hang:
    """Describe where a function hangs. Each stack begins with its innermost frame.

    The places come from the first stack that contains code of the program.
    """
    places: list[str] = []
    texts = []
    for stack in stacks[:_STACKS_MAX]:
        lines = [
            (frame, line_of(frame).number) for frame in stack if package_of(frame) != "ritornello"
        ]
        if lines:
            places = places or _own_places(lines, package)
            texts.append("".join(StackSummary.extract(reversed(lines)).format()).rstrip())
    return Hang(places[:_LINES_MAX], "\nAnother task of the run:\n".join(texts))


def place_of_error(error: BaseException, package: str) -> str:
    """The innermost line of the program in an error's traceback. Empty without such a line."""
    first = first_error(error) if isinstance(error, Exception) else error
    errors: list[BaseException] = [first, error]
    cause = first.__cause__ or first.__context__
    if isinstance(first, TimeoutError) and isinstance(cause, asyncio.CancelledError):
        errors.insert(0, cause)  # its traceback shows where `asyncio.timeout` interrupted the code

    for candidate in errors:
        if places := _own_places(walk_tb(candidate.__traceback__), package):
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
