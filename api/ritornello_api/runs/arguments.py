"""Checks the names, the number and the types of a run's arguments, as a call in Python does."""

from collections.abc import Collection

from msgspec import Raw

from ritornello_api.functions.declarations import Declaration, without_schema
from ritornello_api.functions.schemas import decoders_of

_STARS = {"args": "*", "kwargs": "**"}
_ZONE = "; write it with seconds and a time zone, as in 2030-01-31T09:00:00+01:00"


def problem_with(body: bytes, args: list[Raw], kwargs: dict[str, Raw]) -> str:
    """Say why arguments do not fit a stored declaration. Empty if they do."""
    declaration, decoders = without_schema(body), decoders_of(body)
    if problem := mismatch(declaration, len(args), kwargs):
        return problem
    for place, one in enumerate(declaration.parameters):
        value = kwargs.get(one.name) if one.kind in {"either", "keyword"} else None
        if place < len(args) and one.kind in {"positional", "either"}:
            value = args[place]
        try:
            if value is not None and one.name in decoders:
                decoders[one.name].decode(value)
        except ValueError as error:
            return f": argument {one.name}: {error!s:.300}{_ZONE * ('datetime' in str(error))}"
    return ""


def mismatch(declaration: Declaration, count: int, names: Collection[str]) -> str:
    """Say why `count` arguments and these named ones do not fit. Empty if they do."""
    problem = _problem(declaration, count, names)
    signature = ", ".join(_STARS.get(one.kind, "") + one.name for one in declaration.parameters)
    return problem and f"({signature}) {problem}"


def _problem(declaration: Declaration, count: int, names: Collection[str]) -> str:
    parameters = [one for one in declaration.parameters if one.kind not in _STARS]
    kinds = {one.kind for one in declaration.parameters}
    places = [one.name for one in parameters if one.kind != "keyword"]
    if count > len(places) and "args" not in kinds:
        return f"takes at most {len(places)} in `args`, not {count}"
    given = set(places[:count])
    named = {one.name for one in parameters if one.kind != "positional"}
    for name in names:
        if name in named:
            if name in given:
                return f"has {name!a} both in `args` and in `kwargs`"
            given.add(name)
        elif "kwargs" not in kinds:
            return f"takes no {name[:40]!a} in `kwargs`"
    missing = [one.name for one in parameters if one.required and one.name not in given]
    return f"needs {', '.join(missing)}" if missing else ""
