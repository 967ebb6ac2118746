"""Where a function was defined, and whether a later definition is the same function again."""

import inspect
from collections.abc import Callable
from typing import Any

from ritornello.runs.lines import one_line


class Origin:
    """The place where a function was defined."""

    def __init__(self, call: Callable[..., Any]) -> None:
        function = inspect.unwrap(call)
        code = getattr(function, "__code__", None)
        self.name = getattr(function, "__module__", None), getattr(function, "__qualname__", None)

        # `execution` is a new object each time the definition is executed: an import makes a new
        # `__spec__`, and a notebook compiles its cells anew. Two definitions in one import share
        # the `__spec__`, so they count as two functions.
        is_main = self.name[0] == "__main__"
        self.execution = code if is_main else getattr(function, "__globals__", {}).get("__spec__")

        self.file: str = one_line(repr(call)) if code is None else code.co_filename
        self.line: int = 0 if code is None else code.co_firstlineno

    def __str__(self) -> str:
        """The file and line, for errors."""
        return f"{self.file}:{self.line}" if self.line else self.file

    def is_again(self, before: Origin) -> bool:
        """Whether this is the same function again, from a reloaded module or a repeated cell."""
        is_new = self.execution is not None and self.execution is not before.execution
        return is_new and self.name == before.name
