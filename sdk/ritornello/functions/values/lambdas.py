"""Tells lambda steps apart, which all have the same name."""

from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType
from zlib import crc32


def checksum_of_lambda(call: object) -> int:
    """A checksum of the globals, attributes and local functions that a lambda uses. Else 0.

    It is stored, so it leaves out what changes with Python's version, or with a renamed variable.
    """
    if type(call) is not FunctionType:
        return 0
    functions = tuple(value.__name__ for value in closure_of(call) if type(value) is FunctionType)
    return _checksum(call.__code__, functions)


def closure_of(call: object) -> list[object]:
    """The values of the outer variables that a function uses. Skips unset variables."""
    values = []
    for cell in getattr(call, "__closure__", None) or ():
        with suppress(ValueError):
            values.append(cell.cell_contents)
    return values


@lru_cache(1024)
def _checksum(code: CodeType, functions: tuple[str, ...]) -> int:
    names = {name for inner in codes_in(code) for name in inner.co_names}
    return crc32(" ".join(sorted({*names, *functions})).encode()) or 1


def codes_in(code: CodeType) -> Iterator[CodeType]:
    """The code with its inner functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_in(constant)
