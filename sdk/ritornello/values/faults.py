"""Says where JSON does not fit a type, without quoting any of it.

The errors of msgspec and Pydantic quote values, and their paths contain the keys of dicts. Both may
be personal data, and would make each reason unique. So a fault has only declared field names.
"""

import re
from contextlib import suppress
from typing import Any, get_args, get_origin, get_type_hints

import msgspec

from ritornello.values.readers import remembered

_PATH = re.compile(r" - at (?:`key` in )?`\$([^`]*)`\Z")
_PART = re.compile(r"\.([^.\[]+)|\[[^]]*]")  # a field, or else an index or key
_MISSING = re.compile(r"Object missing required field `([^`]+)`")
_WRONG_TYPE = re.compile(r"Expected `([a-z |]+)`, got `([a-z]+)`")


def fault_in(error: BaseException, kind: Any) -> str:  # noqa: ANN401 - any type
    """Describe an error from reading `kind`, as in `lines[].count is missing`."""
    if isinstance(error, RecursionError):
        return "it is nested too deeply"
    if not isinstance(error, msgspec.ValidationError):
        return "it is not JSON"

    parts, problem = _explain(error)
    names = _names_in(kind)
    path = "".join(f".{part}" if part in names else "[]" for part in parts)
    return f"{path.removeprefix('.') or 'it'} {problem}"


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
    seen: list[Any] = []  # types can be recursive, and need not be hashable
    unvisited = [kind]
    while unvisited:
        part = unvisited.pop()
        if part in seen:
            continue
        seen.append(part)

        fields = field_types_of(get_origin(part) or part)
        names.update(fields)
        unvisited += [*fields.values(), *get_args(part)]
        if type(part).__name__ == "TypeAliasType":  # from a `type` statement
            unvisited.append(part.__value__)
    return names


@remembered
def outer_names_in(kind: Any) -> set[str]:  # noqa: ANN401 - any type
    """The field names of a class itself. Of another type, such as a union, those of all parts."""
    return set(field_types_of(get_origin(kind) or kind)) or _names_in(kind)


def field_types_of(kind: Any) -> dict[str, Any]:  # noqa: ANN401 - any type
    """The types of a class's fields, by their names in JSON."""
    if not isinstance(kind, type):
        return {}
    if hasattr(kind, "model_fields"):
        return {
            spelling: field.annotation
            for name, field in kind.model_fields.items()
            for spelling in (name, field.validation_alias)
            if isinstance(spelling, str)
        }
    with suppress(NameError, TypeError):
        if issubclass(kind, msgspec.Struct):
            return {field.encode_name: field.type for field in msgspec.structs.fields(kind)}
        return get_type_hints(kind)
    return {}
