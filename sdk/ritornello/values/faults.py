"""Says where JSON does not fit a type, without quoting any of it.

The errors of msgspec and Pydantic quote values, and their paths contain the keys of dicts. Both may
be personal data, and would make each reason unique. So a fault has only declared field names.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from ritornello.system.text import NotUtf8Error, text_in
from ritornello.values.kinds import parts_of, remembered
from ritornello.values.unions import shape_of

_PATH = re.compile(r" - at (?:`key` in )?`\$([^`]*)`\Z")
_PART = re.compile(r"\.([^.\[]+)|\[[^]]*]")  # a field, or else an index or key
_MISSING = re.compile(r"Object missing required field `([^`]+)`")
_WRONG_TYPE = re.compile(r"Expected `([a-z |]+)`, got `([a-z]+)`")
_POSITION = re.compile(r"\(byte (\d+)\)\Z")
_MISTAKES = {
    "a comment": (b"//", b"/*", b"#"),
    "NaN or Infinity": (b"NaN", b"Infinity", b"-Infinity"),
    "single quotes": (b"'",),
}


class Fault(NamedTuple):
    """Why a value cannot be stored. `where` and `error` may quote data, but `why` never does."""

    where: str
    why: str
    error: Exception | None = None  # the reader or writer raised it; its text precedes `why`

    def __str__(self) -> str:
        at = "" if self.where == "$" else f"at {self.where}: "
        return f"{at}{self.error or ''}{self.why}"

    def without_data(self, written: bytes, kind: Any) -> str:  # noqa: ANN401 - any type
        why = self.why
        if isinstance(self.error, msgspec.ValidationError):
            why = fault_in(self.error, written, kind) + why
        elif self.error is not None:
            why = type(self.error).__name__ + why
        return str(Fault("$" + _declared_path(_PART.findall(self.where), kind), why))


def fault_in(error: BaseException, data: bytes, kind: Any) -> str:  # noqa: ANN401 - any type
    """Describe an error from reading `kind`, as in `lines[].count is missing`."""
    if isinstance(error, RecursionError):
        return "it is nested too deeply"
    try:
        text_in(data)
    except NotUtf8Error as wrong_encoding:
        return f"it {wrong_encoding}"
    if not isinstance(error, msgspec.ValidationError):
        return f"it is not JSON{_syntax_error(str(error), data)}"

    parts, problem = _explain(error)
    return f"{_declared_path(parts, kind).removeprefix('.') or 'it'} {problem}"


def _declared_path(parts: Iterable[object], kind: Any) -> str:  # noqa: ANN401 - any type
    names = _names_in(kind)
    return "".join(f".{part}" if part in names else "[]" for part in parts)


def _syntax_error(text: str, data: bytes) -> str:
    """Name the kind of a syntax error, if it is a common one."""
    if "trailing comma" in text:
        return ": it has a trailing comma"
    if "truncated" in text:
        return ": it ends too early"
    if position := _POSITION.search(text):
        # msgspec reports the wrong character, or the one after it.
        places = (int(position[1]), int(position[1]) - 1)
        for mistake, starts in _MISTAKES.items():
            if any(data.startswith(starts, place) for place in places):
                return f": it has {mistake}"
    return ""


def _explain(error: BaseException) -> tuple[list[object], str]:
    """Return the path and the problem. Both readers wrap the errors of the code that they call."""
    if type(error).__module__.startswith("pydantic") and hasattr(error, "errors"):
        first = error.errors()[0]
        if first["type"] == "extra_forbidden":
            return [*first["loc"][:-1]], "has an unknown field"
        return [*first["loc"]], "is missing" if first["type"] == "missing" else "is invalid"
    if not isinstance(error, msgspec.ValidationError):  # from a check of the user's class
        return [], "is invalid"

    # A wrapper repeats the text of its cause, which may end with a path of its own.
    text = str(error).removeprefix(str(error.__cause__ or ""))
    path = _PATH.search(text)
    parts: list[object] = _PART.findall(path[1]) if path else []
    if error.__cause__ is not None:
        inner_parts, problem = _explain(error.__cause__)
        return [*parts, *inner_parts], problem
    if missing := _MISSING.match(text):
        return [*parts, missing[1]], "is missing"
    if wrong := _WRONG_TYPE.match(text):
        return parts, f"must be {wrong[1]}, not {wrong[2]}"
    return parts, "is invalid"


@remembered
def _names_in(kind: Any) -> set[str]:  # noqa: ANN401 - any type
    """The field names that a type and its parts declare."""
    names: set[str] = set()
    with suppress(NameError):
        for part in parts_of(kind):
            names |= shape_of(part).keys
    return names
